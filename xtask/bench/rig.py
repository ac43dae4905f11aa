"""The test rig: an S3 server that counts and delays requests, processes, and meters."""
import bisect, collections, contextlib, email.utils, json, os, pathlib, re, socket, socketserver, subprocess, sys, tempfile, threading, time
import urllib.error, urllib.parse, urllib.request

S = 10**9
FINAL_LEVEL = 2
NO_COMPACTION = {"compactor.compaction_interval": "8760h"}
# The monitor of runs would work on a pushed month for an hour. The benchmark `runs` measures it.
NO_MONITOR = {"ruler.run_monitor_interval": "0s"}
NO_UPKEEP = NO_COMPACTION | NO_MONITOR
# Entries with old timestamps were received just now, and would otherwise wait for an hour.
COMPACT_NOW = {"compactor.compaction_interval": "1s", "compactor.close_after": "1s"}
# What metric queries leave in the bucket for later processes.
STORED_AGGREGATES = "^_skald/(aggregates|leaves)/"


class OnDisk:
    """An object whose bytes are in `file`, in extents of (offset, length)."""

    def __init__(self, file, extents):
        self.file = file
        self.extents = extents

    def __len__(self):
        return sum(length for _, length in self.extents)

    def __add__(self, other):
        return OnDisk(self.file, self.extents + other.extents)

    def __getitem__(self, span):
        start, stop, _ = span.indices(len(self))
        pieces = []
        position = 0
        for offset, length in self.extents:
            first = max(start - position, 0)
            last = min(stop - position, length)
            if first < last:
                pieces.append(os.pread(self.file.fileno(), last - first, offset + first))
            position += length
        return b"".join(pieces)


class Store(socketserver.ThreadingTCPServer):
    """An S3 server with one bucket, conditional PUT and paged listings. An object is anything with a length and slices."""
    daemon_threads, request_queue_size = True, 1024

    def __init__(self, latency):
        super().__init__(("127.0.0.1", 0), StoreHandler)
        self.latency, self.objects, self.keys, self.parts = latency, {}, [], {}
        self.lock, self.counts, self.running, self.peak = threading.RLock(), collections.Counter(), 0, 0
        # By kind and object, with names and numbers masked.
        self.requests = collections.Counter()
        self.file = tempfile.TemporaryFile()
        self.file_size = 0
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, request, address):
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, address)

    def spill(self, data):
        """Moves the bytes of a large upload to disk, because an hour of blocks does not fit into memory."""
        with self.lock:
            offset = self.file_size
            self.file_size += len(data)
        written = os.pwrite(self.file.fileno(), data, offset)
        assert written == len(data), "the temporary directory is full"
        return OnDisk(self.file, [(offset, written)])

    def put(self, key, data):
        with self.lock:
            if key not in self.objects:
                bisect.insort(self.keys, key)
            self.objects[key] = data, len(data), time.time_ns()

    def delete(self, key):
        if self.objects.pop(key, None):
            del self.keys[bisect.bisect_left(self.keys, key)]

    def find(self, pattern):
        """Returns the sizes of the objects whose key matches, by key."""
        with self.lock:
            return {key: self.objects[key][1] for key in self.keys if re.search(pattern, key)}

    def reset_aggregates(self, objects=()):
        """Replaces the stored aggregates with `objects`, by key. Without any, the queries of the next process are cold."""
        # A PUT of a killed process may still be delayed.
        wait_for(lambda: not self.running)
        with self.lock:
            for key in self.find(STORED_AGGREGATES):
                self.delete(key)
            for key in objects:
                self.put(key, objects[key])

    def listing(self, query):
        prefix, rows = query.get("prefix", ""), []
        after = query.get("continuation-token") or query.get("start-after", "")
        while len(rows) < 1000:
            at = max(bisect.bisect_left(self.keys, prefix), bisect.bisect_right(self.keys, after))
            if at == len(self.keys) or not self.keys[at].startswith(prefix):
                return f"<ListBucketResult>{''.join(rows)}</ListBucketResult>"
            after = self.keys[at]
            directory, slash, _ = after[len(prefix):].partition(query.get("delimiter") or "\0")
            if slash:
                rows.append(f"<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>")
                after = f"{prefix}{directory}/~"
            else:
                _, size, modified = self.objects[after]
                stamp = time.strftime("%FT%T.000Z", time.gmtime(modified // S))
                rows.append(f"<Contents><Key>{after}</Key><Size>{size}</Size><LastModified>{stamp}</LastModified></Contents>")
        return f"<ListBucketResult>{''.join(rows)}<NextContinuationToken>{after}</NextContinuationToken></ListBucketResult>"

    def write(self, method, key, query, headers, body):
        """Serves any request that does not read an object. Returns its kind, the status and the response."""
        if "list-type" in query:
            return "LIST", 200, self.listing(query)
        if method == "DELETE" or "delete" in query:
            keys = re.findall("<Key>(.*?)</Key>", body.decode()) or [key]
            for key in keys:
                self.delete(key)
            return "DELETE", 200, f"<DeleteResult>{''.join(f'<Deleted><Key>{k}</Key></Deleted>' for k in keys)}</DeleteResult>"
        if "uploads" in query:
            return "PUT", 200, f"<InitiateMultipartUploadResult><UploadId>{time.time_ns()}</UploadId></InitiateMultipartUploadResult>"
        if "partNumber" in query:
            self.parts.setdefault(query["uploadId"], {})[int(query["partNumber"])] = body
            return "PUT", 200, ""
        if "uploadId" in query:
            parts = sorted(self.parts.pop(query["uploadId"]).items())
            body = sum((part for _, part in parts), OnDisk(self.file, []))
        is_commit = "_delta_log/0" in key and key.endswith(".json")
        if headers.get("if-none-match") == "*" and key in self.objects:
            self.counts["conflicts"] += is_commit
            return "PUT", 412, "<Error><Code>PreconditionFailed</Code></Error>"
        self.counts["commits"] += is_commit
        self.put(key, body)
        return "PUT", 200, '<CompleteMultipartUploadResult><ETag>"0"</ETag></CompleteMultipartUploadResult>' * (method == "POST")


class StoreHandler(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        store = self.server
        while line := self.rfile.readline():
            method, target, _ = line.decode().split()
            fields = (field.decode().partition(":") for field in iter(lambda: self.rfile.readline().strip(), b""))
            headers = {name.lower(): value.strip() for name, _, value in fields}
            body = self.rfile.read(int(headers.get("content-length", 0)))
            path, _, query = target.partition("?")
            key, query = urllib.parse.unquote(path)[1:].partition("/")[2], dict(urllib.parse.parse_qsl(query, True))
            if method == "PUT" and ("partNumber" in query or "/date=" in key):
                body = store.spill(body)
            with store.lock:
                store.running += 1
                store.peak = max(store.peak, store.running)
            time.sleep(store.latency)
            with store.lock:
                store.running -= 1
                is_read, found = method in ("GET", "HEAD") and "list-type" not in query, store.objects.get(key)
                kind, status, text = ("GET", 404, "") if is_read else store.write(method, key, query, headers, body)
                store.counts.update({kind: 1, "requests": 1, "written": len(body)})
                store.requests[kind, re.sub(r"[^/.]*\d[^/.]*", "*", query.get("prefix", key))] += 1
            if is_read and found:
                self.send_object(*found, headers.get("range"), method == "HEAD")
            else:
                self.wfile.write(f'HTTP/1.1 {status} -\r\nETag: "0"\r\nContent-Length: {len(text)}\r\n\r\n{text}'.encode())

    def send_object(self, data, size, modified, span, is_head):
        first, last = span[len("bytes="):].split("-") if span else ("0", "")
        start, stop = (int(first), min(size, int(last or size) + 1)) if first else (max(0, size - int(last)), size)
        self.wfile.write(f'HTTP/1.1 {206 if span else 200} -\r\nETag: "{modified}"\r\nContent-Length: {stop - start}\r\n'
                         f"Content-Range: bytes {start}-{stop - 1}/{size}\r\n"
                         f"Last-Modified: {email.utils.formatdate(modified // S, usegmt=True)}\r\n\r\n".encode())
        if is_head:
            return
        with self.server.lock:
            self.server.counts["read"] += stop - start
        self.wfile.write(data[start:stop])


def free_port():
    with socket.socket() as s:
        s.bind(("127.0.0.1", 0))
        return s.getsockname()[1]


def wait_for(condition, seconds=600, pause=.05):
    deadline = time.time() + seconds
    while not condition():
        if time.time() > deadline:
            raise TimeoutError(f"still waiting after {seconds} s")
        time.sleep(pause)


class Process:
    """A server with its own directory and HTTP port. A subclass sets `command`. As a context manager, it runs until it is killed."""
    ready_path = "/ready"
    environment = {}

    def __init__(self):
        self.directory = tempfile.TemporaryDirectory()
        self.log = pathlib.Path(self.directory.name, "log")
        self.port = free_port()
        self.process = None

    def spawn(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log, env=self.environment)

    def is_ready(self):
        if self.process.poll() is not None:
            sys.exit(f"{self.command[0]} exited: " + self.log.read_text()[-1000:])
        with contextlib.suppress(OSError):
            return self.call(self.ready_path)[0] == 200

    def start(self):
        """Returns the seconds until the process is ready."""
        started = time.time()
        self.spawn()
        wait_for(self.is_ready, pause=.02)
        return time.time() - started

    def __enter__(self):
        self.ready_seconds = self.start()
        return self

    def __exit__(self, *_):
        self.kill()
        self.directory.cleanup()

    def kill(self):
        self.process.kill()
        self.process.wait()

    def cpu(self):
        return time.clock_gettime((~self.process.pid << 3) | 2)

    def bytes_read(self):
        return int(re.search(r"rchar: (\d+)", pathlib.Path(f"/proc/{self.process.pid}/io").read_text())[1])

    def megabytes(self, field="VmRSS"):
        return int(re.search(field + r":\s+(\d+)", pathlib.Path(f"/proc/{self.process.pid}/status").read_text())[1]) // 1000

    def call(self, path, body=None, tenant="t", content_type="application/json", **params):
        headers = {"X-Scope-OrgID": tenant, "Content-Type": content_type, "Accept": "application/json"}
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}?{urllib.parse.urlencode(params)}", body, headers)
        try:
            with DIRECT.open(request, timeout=900) as response:
                return response.status, response.read()
        except urllib.error.HTTPError as error:
            return error.code, error.read()

    def push(self, body, tenant="t", path="/loki/api/v1/push", content_type="application/json"):
        while (response := self.call(path, body, tenant, content_type))[0] in (429, 503):
            time.sleep(.5)
        assert response[0] < 300, response

    def wait_until_idle(self, seconds):
        """Waits until the process has used next to no CPU for `seconds`, so that its background work is counted."""
        def is_idle():
            before = self.cpu()
            time.sleep(seconds)
            return self.cpu() - before < .05 * seconds
        wait_for(is_idle)


class Skald(Process):
    """A Skald server. `store` is a Store, or a directory."""

    def __init__(self, o, store, settings=(), target="all"):
        super().__init__()
        storage = {"filesystem.chunks_directory": store} if isinstance(store, pathlib.Path) else {
            "s3.endpoint": f"http://127.0.0.1:{store.server_address[1]}", "s3.bucketnames": "logs", "s3.access_key_id": "a",
            "s3.secret_access_key": "b", "s3.insecure": True, "s3.s3forcepathstyle": True}
        settings = {"auth_enabled": True, "server.grpc_listen_port": free_port(), "server.log_level": "warn",
                    "limits_config.reject_old_samples": False, **{f"common.storage.{k}": v for k, v in storage.items()}, **dict(settings)}
        pairs = [f"{k}={json.dumps(v) if isinstance(v, bool) else v}" for k, v in settings.items()] + o.set
        self.command = [o.skald, "serve", "--target", target, "--listen", f"127.0.0.1:{self.port}", "--data", self.directory.name,
                        *(word for pair in pairs for word in ("--set", pair))]

    def metrics(self):
        lines = self.call("/metrics")[1].decode().splitlines()
        return {name: float(value) for name, _, value in (line.rpartition(" ") for line in lines if line[0] != "#")}

    def passes(self):
        return int(sum(v for name, v in self.metrics().items() if "compact_tables_operation_total" in name))

    def get(self, path, **params):
        """Returns the JSON response of a successful request. A relative path is one of Loki's API."""
        status, body = self.call(path if path[0] == "/" else "/loki/api/v1/" + path, **params)
        assert status == 200, (path, status, body[:300])
        return json.loads(body)

    def settle(self):
        """Waits until three rounds of the compactor in a row have taken next to no time. Needs a short compaction interval."""
        def is_idle():
            passes, cpu = self.passes(), self.cpu()
            wait_for(lambda: self.passes() >= passes + 3, 3600, .5)
            return self.cpu() - cpu < .25
        wait_for(is_idle, 3600)

    def flush(self):
        return self.call("/flush", b"")[0]


DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@contextlib.contextmanager
def cluster_of(o, store, targets, settings=()):
    ports = [free_port() for _ in targets]
    members = [Skald(o, store, {"memberlist.node_name": f"member-{port}", "memberlist.bind_port": port, "memberlist.failure_timeout": "30s",
                                "memberlist.join_members": f"127.0.0.1:{ports[0]}", **dict(settings)}, target)
               for port, target in zip(ports, targets)]
    with contextlib.ExitStack() as stack:
        for member in members:
            member.spawn()
            stack.push(member)
        wait_for(lambda: all(member.is_ready() for member in members))
        yield members


class Meter(collections.Counter):
    """Measures a `with` block: `cpu` and `wall` seconds, the `peak` of concurrent requests, and the counts of the store."""

    def __init__(self, store, *servers):
        super().__init__()
        self.store, self.servers = store, servers

    def read(self):
        with self.store.lock:
            return {"cpu": sum(server.cpu() for server in self.servers), "wall": time.time(), **self.store.counts}

    def __enter__(self):
        self.store.peak = 0
        self.subtract(self.read())
        return self

    def __exit__(self, *_):
        self.update({"peak": self.store.peak, **self.read()})

    def text(self, count=1):
        cpu, requests, megabytes, wall = (number(x / count) for x in (self["cpu"] * 1000, self["requests"], self["read"] / 1e6, self["wall"]))
        return f"{cpu} ms, {requests} req, {megabytes} MB, {wall} s"


def number(value):
    return f"{value:,.0f}" if abs(value) >= 10 or isinstance(value, int) else f"{value:.2g}"


def markdown_table(header, rows):
    """Returns a table whose columns, after the first, are aligned to the right."""
    rule = ["---", *["---:"] * (len(header) - 1)]
    return "\n".join(f"| {' | '.join(row)} |" for row in [header, rule, *rows])


def print_table(title, columns):
    """Prints {column: {row: value}}."""
    print(f"\n| {title} | {' | '.join(map(str, columns))} |\n" + "|---" * (len(columns) + 1) + "|")
    for row in dict.fromkeys(row for column in columns.values() for row in column):
        cells = (column.get(row, "") for column in columns.values())
        print(f"| {row} | {' | '.join(cell if isinstance(cell, str) else number(cell) for cell in cells)} |", flush=True)


def read_log(commits):
    """Returns the `protocol` and `metaData` actions of a Delta log, and its blocks as (add action, tag) pairs."""
    header, blocks = {}, {}
    for commit in commits:
        for action in map(json.loads, commit.splitlines()):
            header |= {kind: action for kind in ("protocol", "metaData") if kind in action}
            blocks.pop(action.get("remove", {}).get("path"), None)
            if add := action.get("add"):
                blocks[add["path"]] = add, json.loads(add["tags"]["skald.block"])
    return list(header.values()), list(blocks.values())


def live_blocks(store):
    return [tag for _, tag in read_log(store.objects[key][0] for key in store.find(r"^t/_delta_log/\d+\.json"))[1]]


@contextlib.contextmanager
def replicas(o, store, size, settings):
    """Starts `size` processes with all roles, and yields them. One process is standalone."""
    with cluster_of(o, store, ["all"] * size, settings) if size > 1 else Skald(o, store, settings) as started:
        yield started if size > 1 else [started]
