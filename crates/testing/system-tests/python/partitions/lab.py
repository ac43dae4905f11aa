"""The hosts of the test, and the means to break the network between them.

Each member, and the bucket, is a host: a network namespace with a link to a bridge. The bridges and the clients are in another
namespace, so no packet leaves the test.
"""

import contextlib
import http.client
import itertools
import json
import os
import pathlib
import shutil
import signal
import socket
import socketserver
import subprocess
import tempfile
import threading
import time
import urllib.parse

NET = "10.77.0."
CLIENT = NET + "1"
STORE = NET + "2"
HTTP_PORT = 3100
STORE_PORT = 9000
SLOW_STORE_PORT = 9001
SLOW_STORE_SECONDS = 1.5
ALERT_PORT = 9093
KEY = "partitions"
SECRET = "partitions-secret"

# Timers are short, so that flushes, merges, day indexes, deletes and vacuum all happen within minutes, and a dead
# ingester is deregistered after about a minute. Failure detection and all request timeouts keep their defaults.
SETTINGS = {
    "auth_enabled": False,
    "server": {"http_listen_address": "0.0.0.0", "grpc_listen_address": "0.0.0.0"},
    "ingester": {"flush_interval": "15s", "flush_grace": "1s", "min_flush_bytes": "1KB", "max_flush_delay": "15s",
                 "takeover_after": "4s", "flush_abandon_after": "30s"},
    "compactor": {"compaction_interval": "10s", "min_blocks": 4, "min_block_bytes": 0, "slice_duration": "1m",
                  "close_after": "20s", "late_after": "1m", "retention_delete_delay": "2m",
                  "delete_request_cancel_period": "5s"},
    "table": {"commit_timeout": "15s"},
    "ruler": {"alertmanager_url": f"http://{CLIENT}:{ALERT_PORT}", "poll_interval": "10s", "resend_delay": "10s"},
    "limits_config": {"max_entries_limit_per_query": 1000000, "discover_log_levels": False, "discover_service_name": [],
                      "ingestion_rate_mb": 100, "ingestion_burst_size_mb": 200, "per_stream_rate_limit": "100MB"},
}


def shell(command, stdin=None):
    subprocess.run(command.split(), input=stdin, text=True, check=True)


def in_thread(work, *arguments):
    thread = threading.Thread(target=work, args=arguments, daemon=True)
    thread.start()
    return thread


def soon(condition, seconds, pause=0.1):
    end = time.time() + seconds
    while not condition():
        if time.time() > end:
            return False
        time.sleep(pause)
    return True


def ask(address, method, path, body=None, timeout=75, port=HTTP_PORT, **parameters):
    """Returns the status and the text of the answer. The status is 0 if there is no answer."""
    path = (path if path[0] == "/" else "/loki/api/v1/" + path) + "?" + urllib.parse.urlencode(parameters)
    try:
        with contextlib.closing(http.client.HTTPConnection(address, port, timeout=timeout)) as connection:
            connection.request(method, path, json.dumps(body) if isinstance(body, dict) else body, {"Content-Type": "application/json"})
            answer = connection.getresponse()
            return answer.status, answer.read().decode(errors="replace")
    except (OSError, http.client.HTTPException) as error:
        return 0, repr(error)


class SlowStore(socketserver.BaseRequestHandler):
    """A proxy for the store that delays each request, as long as its server has `slowed` members."""

    def handle(self):
        with contextlib.suppress(OSError), socket.create_connection((STORE, STORE_PORT)) as store:
            in_thread(self.copy, store, self.request)
            self.copy(self.request, store)

    def copy(self, source, sink):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if self.server.slowed and data.startswith((b"GET /", b"HEAD /", b"PUT /", b"POST /", b"DELETE /")):
                    time.sleep(SLOW_STORE_SECONDS)
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)


class Host:
    """A network namespace with one address and at most one process."""

    def __init__(self, lab, name, address, zone=""):
        self.name = name
        self.zone = zone
        self.folder = lab.folder / name
        self.process = None
        self.namespace = f"{lab.namespace}-{len(lab.hosts)}"
        link = f"host{len(lab.hosts)}"
        lab.hosts.append(self)
        self.folder.mkdir()
        shell(f"ip netns add {self.namespace}")
        shell(f"ip link add {link} type veth peer name eth0 netns {self.namespace}")
        shell(f"ip link set {link} master {lab.bridge(zone)} up")
        self.move(address)

    def move(self, address):
        """The hardware address follows the IP address, so no ARP cache goes stale."""
        self.address = address
        shell(f"ip -n {self.namespace} -batch -",
              f"addr flush dev eth0\nlink set eth0 address 02:77:00:00:00:{int(address.split('.')[3]):02x}\n"
              f"addr add {address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n")

    def spawn(self, command, **environment):
        with open(self.folder / "log", "ab") as log:
            self.process = subprocess.Popen(["ip", "netns", "exec", self.namespace, *command], cwd=self.folder, stdout=log,
                                            stderr=log, start_new_session=True,
                                            env={"PATH": os.environ["PATH"], "HOME": str(self.folder), **environment})

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def stop(self, how=signal.SIGTERM):
        if self.is_running():
            self.process.send_signal(how)
            self.process.wait(200)

    def kill(self):
        self.stop(signal.SIGKILL)

    def nft(self, script):
        shell(f"ip netns exec {self.namespace} nft -f -", script)


class Member(Host):
    def __init__(self, lab, name, address, seeds, bucket="logs", zone=""):
        super().__init__(lab, name, address, zone)
        self.lab = lab
        self.role = name.rsplit("-", 1)[0].removeprefix("other-")
        store = {"endpoint": f"http://{STORE}:{STORE_PORT}", "bucketnames": bucket, "s3forcepathstyle": True,
                 "access_key_id": KEY, "secret_access_key": SECRET}
        settings = {**SETTINGS, "common": {"storage": {"s3": store}},
                    "memberlist": {"node_name": name, "join_members": seeds, "left_ingesters_timeout": "40s"},
                    "ingester": {**SETTINGS["ingester"], "lifecycler": {"availability_zone": zone}}}
        (self.folder / "skald.yaml").write_text(json.dumps(settings))

    def start(self):
        overrides = [word for setting in self.lab.options.set for word in ("--set", setting)]
        self.spawn([self.lab.options.binary, "serve", "--config.file", "skald.yaml", "--target", self.role, "--data", "data",
                    *overrides])

    def is_ready(self):
        return ask(self.address, "GET", "/ready", timeout=3)[0] == 200

    def wait_until_ready(self):
        assert soon(self.is_ready, 120, 0.05), f"{self.name} is not ready: " + (self.folder / "log").read_text()[-400:]


class Lab:
    """A cluster with two members of each role but the ingester. With zones, the two are in the first two zones."""

    def __init__(self, options):
        self.options = options
        self.namespace = options.namespace
        # How long most faults last, in seconds.
        self.hold = options.seconds
        self.folder = pathlib.Path(tempfile.mkdtemp(prefix="partitions-"))
        self.hosts = []
        self.members = []
        self.filtered = set()
        self.slowed = set()
        self.delayed_zones = set()
        self.helpers = []
        # What a fault has found wrong by itself.
        self.findings = []
        self.addresses = (NET + str(n) for n in itertools.count(11))
        self.seeds = [NET + str(n) for n in (11, 12, 13)]

    def start(self):
        shell("ip -batch -", f"link add bridge0 type bridge\naddr add {CLIENT}/24 dev bridge0\n"
                             "link set bridge0 address 02:77:00:00:00:01 up\nlink set lo up\n")
        self.store = Host(self, "store", STORE)
        for bucket in ("logs", "other"):
            (self.store.folder / "data" / bucket).mkdir(parents=True)
        self.store.spawn(["minio", "server", "--quiet", "--address", f"{STORE}:{STORE_PORT}", "data"],
                         MINIO_ROOT_USER=KEY, MINIO_ROOT_PASSWORD=SECRET, MINIO_BROWSER="off", MINIO_UPDATE="off")
        assert soon(lambda: ask(STORE, "GET", "/minio/health/ready", port=STORE_PORT)[0] == 200, 60), "the store is not ready"
        proxy = socketserver.ThreadingTCPServer((CLIENT, SLOW_STORE_PORT), SlowStore)
        proxy.daemon_threads = True
        proxy.slowed = self.slowed
        in_thread(proxy.serve_forever)

        zones = "abcdef"[:self.options.zones] or [""]
        for n in range(self.options.ingesters):
            self.add(f"ingester-{n + 1}", zone=zones[n % len(zones)])
        for role, n in itertools.product(("distributor", "querier", "query-frontend", "compactor", "ruler"), (1, 2)):
            self.add(f"{role}-{n}", zone=zones[(n - 1) % len(zones)])
        self.heal()

    def bridge(self, zone):
        """Returns the bridge of a zone's hosts. With a delay, each zone has its own, behind a slow link to the main one."""
        if not zone or not self.options.delay:
            return "bridge0"

        if zone not in self.delayed_zones:
            self.delayed_zones.add(zone)
            commands = [f"link add zone-{zone} type bridge", f"link set zone-{zone} up"]
            for tap, bridge in ((f"inner-{zone}", f"zone-{zone}"), (f"outer-{zone}", "bridge0")):
                commands += [f"tuntap add {tap} mode tap", f"link set {tap} master {bridge} up"]
            shell("ip -batch -", "\n".join(commands))

            # Not every kernel has netem. A packet between zones crosses two of these links.
            switch = self.folder / f"switch-{zone}"
            self.start_helper(["vde_switch", "--hub", "--tap", f"inner-{zone}", "--sock", switch])
            assert soon((switch / "ctl").exists, 10), "vde_switch has not started"
            self.start_helper(["wirefilter", "-v", f"{switch}:tap://outer-{zone}", "-d", str(self.options.delay / 2)])
        return f"zone-{zone}"

    def start_helper(self, command, stdout=subprocess.DEVNULL):
        """Starts a process beside the clients. It runs until the end of the test."""
        self.helpers.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=stdout, stderr=subprocess.DEVNULL, text=True))
        return self.helpers[-1]

    def add(self, name, **options):
        self.members.append(Member(self, name, next(self.addresses), self.seeds, **options))
        return self.members[-1]

    def __getitem__(self, names):
        """Returns the members whose names start with one of the words in `names`."""
        return [member for member in self.members if member.name.startswith(tuple(names.split()))]

    def others(self, members):
        return [member for member in self.members if member not in members]

    def drop(self, senders, receivers, *matches):
        """Silently drops the packets from `senders` to `receivers` that fit one of `matches`, or all of them."""
        sources = ", ".join(sender.address for sender in senders)
        rules = "".join(f"ip saddr {{ {sources} }} {match} drop\n" for match in matches or [""])
        for receiver in receivers:
            receiver.nft(f"table ip faults {{\nchain input {{\ntype filter hook input priority 0\n{rules}}}\n}}\n")
            self.filtered.add(receiver)

    def cut(self, side, other=None, *matches):
        """Separates `side` from `other`, by default from all other members."""
        other = other or self.others(side)
        self.drop(side, other, *matches)
        self.drop(other, side, *matches)

    def slow_down_store(self, members):
        """Sends their requests through `SlowStore`. Their open connections to the store are reset."""
        for member in members:
            member.nft(f"""table ip proxy {{
                chain track {{ type filter hook output priority 0; ct state new accept; }}
                chain redirection {{
                    type nat hook output priority -100
                    ip daddr {STORE} tcp dport {STORE_PORT} dnat to {CLIENT}:{SLOW_STORE_PORT}
                }}
            }}""")
            self.slowed.add(member)

    def stutter(self, member, stopped, running):
        """Makes a member slow without making it dead."""
        end = time.time() + self.hold
        while time.time() < end:
            member.process.send_signal(signal.SIGSTOP)
            time.sleep(stopped)
            member.process.send_signal(signal.SIGCONT)
            time.sleep(running)

    def wait(self, seconds=None):
        time.sleep(seconds or self.hold)

    def heal(self):
        while self.filtered:
            self.filtered.pop().nft("delete table ip faults")
        while self.slowed:
            # Open connections keep their translation while a rule uses connection tracking.
            self.slowed.pop().nft("flush chain ip proxy redirection")
        stopped = [member for member in self.members if not member.is_running()]
        for member in stopped:
            member.start()
        for member in stopped:
            member.wait_until_ready()

    def close(self, keep):
        for helper in self.helpers:
            helper.kill()
        for host in self.hosts:
            host.kill()
            subprocess.run(["ip", "netns", "delete", host.namespace])
        if keep:
            print("the logs are in", self.folder)
        else:
            shutil.rmtree(self.folder)
