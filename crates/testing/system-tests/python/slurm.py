"""Runs jobs on a real Slurm cluster of four nodes, beside the collector and a server with default settings, and checks their events.

The jobs run side by side, for about twelve minutes. Requires root, Debian's slurm-wlm and munge, and `pip install torch lightning`.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode

from processes import Process, free_port, request, wait_until

# Every Debian system has these.
USERS = ["daemon", "bin", "sys", "nobody"]
# Jobs crash on the third node, and the fourth goes down.
NODES = ["gpu1", "gpu2", "gpu3", "gpu4"]
FAILURE_SECONDS = 60
HANG_SECONDS = 600

TRAINER = """
import os, signal, sys, time
import torch, torch.distributed as dist

fault, steps = sys.argv[1], int(sys.argv[2])
dist.init_process_group("gloo")
for step in range(1, steps + 1):
    if step == steps and dist.get_rank() == 1:
        if fault == "hang":
            time.sleep(3600)
        elif fault == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        elif fault == "raise":
            torch.ones(2, 3) @ torch.ones(2, 3)
    dist.all_reduce(torch.ones(1))
    print(f"step={step} loss={1 / step:.4f}", flush=True)
    time.sleep(2)
dist.destroy_process_group()
"""

TRIAL = """
import os, time

for step in range(1, int(os.environ["STEPS"]) + 1):
    print(f"step={step} loss={1 / step:.4f}", flush=True)
    time.sleep(1)
exec(os.environ["THEN"])
"""

LIGHTNING = """
import time
import lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def on_train_start(self):
        print(f"starting from {self.global_step}")

    def training_step(self, batch):
        time.sleep(0.5)
        loss = self.layer(batch).square().mean()
        print(f"step={self.global_step} loss={loss:.4f}")
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)

trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_steps=100, logger=False, enable_progress_bar=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(1000, 1)))
"""


class Site:
    """Slurm, a collector on its login node, and Skald."""

    def __init__(self, binary, directory, stack):
        self.binary = binary
        self.directory = directory
        self.stack = stack
        self.work = directory / "work"
        self.url = f"http://127.0.0.1:{free_port()}"

    def start(self):
        self.directory.chmod(0o755)
        self.work.mkdir()
        self.work.chmod(0o777)
        (self.work / "train.py").write_text(TRAINER)
        (self.work / "trial.py").write_text(TRIAL)
        # The users of the jobs may not be allowed to read the checkout.
        shutil.copy(self.binary, self.work / "skald")
        self.start_slurm()

        self.spawn("skald", [self.binary, "serve", "--listen", self.url.removeprefix("http://"), "--data", self.directory / "data"]).wait_ready()
        unwrapped = {"action": "drop", "source_labels": ["__meta_slurm_job_name"], "regex": "wrapped"}
        config = {
            "server": {"disable": True},
            "positions": {"filename": str(self.directory / "positions.yaml")},
            "clients": [{"url": f"{self.url}/loki/api/v1/push"}],
            "scrape_configs": [{"job_name": "slurm", "slurm": {}, "relabel_configs": [unwrapped], "pipeline_stages": [{"progress": {}}, {"launcher": {}}, {"traceback": {}}]}],
        }
        (self.directory / "collector.yaml").write_text(json.dumps(config))
        self.spawn("collector", [self.binary, "collect", f"-config.file={self.directory}/collector.yaml"])

    def start_slurm(self):
        home = self.directory
        host = socket.gethostname().split(".")[0]
        settings = {
            "ClusterName": "test", "SlurmctldHost": f"{host}(127.0.0.1)", "SlurmctldPort": free_port(), "SlurmUser": "root",
            # A requeued job waits until its credential has expired.
            "AuthInfo": f"socket={home}/munge.sock,cred_expire=20",
            "StateSaveLocation": home / "state", "SlurmdSpoolDir": home / "spool-%n", "SlurmctldPidFile": home / "slurmctld.pid",
            "SlurmdPidFile": home / "%n.pid", "ProctrackType": "proctrack/linuxproc", "SelectType": "select/cons_tres",
            "SelectTypeParameters": "CR_CPU", "SlurmdParameters": "config_overrides", "GresTypes": "gpu",
            "CommunicationParameters": "NoCtldInAddrAny,NoInAddrAny", "PartitionName": "main Nodes=ALL Default=YES State=UP",
        }
        nodes = [f"NodeName={node} NodeHostname={host} NodeAddr=127.0.0.1 Port={free_port()} CPUs=16 Gres=gpu:8" for node in NODES]
        (home / "slurm.conf").write_text("\n".join([*nodes, *(f"{name}={value}" for name, value in settings.items()), ""]))
        (home / "gres.conf").write_text(f"Name=gpu File={home}/device[0-7]\n")
        for index in range(8):
            (home / f"device{index}").touch()
        os.environ["SLURM_CONF"] = str(home / "slurm.conf")

        (home / "munge.key").touch(0o600)
        (home / "munge.key").write_bytes(os.urandom(128))
        files = [f"--{name}={home}/munge.{suffix}" for name, suffix in [("key-file", "key"), ("socket", "sock"), ("pid-file", "pid"), ("seed-file", "seed")]]
        self.spawn("munged", ["munged", "--foreground", "--force", *files])
        wait_until("munged", (home / "munge.sock").exists)

        self.spawn("slurmctld", ["slurmctld", "-D"])
        for node in NODES:
            self.spawn(node, ["slurmd", "-D", "-N", node])
        wait_until("the nodes", lambda: subprocess.getoutput("sinfo --noheader --format '%D %T'") == f"{len(NODES)} idle", period=0.5)
        self.stack.callback(self.cancel_jobs)

    def spawn(self, name, command):
        return self.stack.enter_context(Process(command, self.directory / f"{name}.log", self.url))

    def cancel_jobs(self):
        subprocess.run(["scancel", "--partition=main"], check=True)
        wait_until("the jobs to end", lambda: not subprocess.getoutput("squeue --noheader"), 120, period=0.5)

    def submit(self, name, script, *options, user=USERS[0], nodes="gpu1"):
        command = ["sbatch", "--parsable", f"--job-name={name}", f"--nodelist={nodes}", "--gres=gpu:1", "--output=%x-%j.out", *options]
        script = f"#!/bin/bash\nexport HOME={self.work} TMPDIR={self.work} GLOO_SOCKET_IFNAME=lo\n{script}\n"
        return subprocess.run(command, input=script, cwd=self.work, user=user, text=True, check=True, stdout=subprocess.PIPE).stdout.strip()

    def get(self, path, **parameters):
        response = request(f"{self.url}{path}?{urlencode({'since': '1h', **parameters})}")
        assert response.status == 200, response
        return response.text

    def lines(self, query):
        return [json.loads(row)["line"] for row in self.get("/api/v1/entries", query=query, direction="forward").splitlines()]

    def events(self, job):
        return [json.loads(line) for line in self.lines(f'{{__event__="run", job_id="{job}"}}')]

    def wait_for(self, job, **fields):
        """Returns the first event with `fields`, and how many seconds after the job's last line it could be read."""
        def find():
            return next((event for event in self.events(job) if fields.items() <= event.items()), None)

        with contextlib.suppress(AssertionError):
            wait_until("the event", find, 15 * 60, period=1)
        assert find(), f"job {job} has no event with {fields}: {self.events(job)}"
        return find(), time.time() - max(path.lstat().st_mtime for path in self.work.glob(f"*-{job}[-.]*"))


def torchrun(fault, steps):
    return f"{sys.executable} -m torch.distributed.run --master-addr 127.0.0.1 --master-port {free_port()} --nproc-per-node 2 --tee 3 train.py {fault} {steps}"


def hang(site):
    job = site.submit("hang", torchrun("hang", 30))
    event, delay = site.wait_for(job, event="stalled")
    assert delay < HANG_SECONDS and event["job_state"] == "RUNNING" and event["hung_gpu_hours"] > 0, (delay, event)

    subprocess.run(["scancel", job], check=True)
    event, _ = site.wait_for(job, event="ended", status="cancelled", signature="the run hung")
    return f"stalled after {delay:.0f} s: {event['cause']}"


def killed_rank(site):
    job = site.submit("kill", torchrun("kill", 5), nodes="gpu2")
    event, delay = site.wait_for(job, status="failed")
    assert delay < FAILURE_SECONDS and event["cause"].startswith("rank 1: killed by SIGKILL"), (delay, event)
    assert (event["owner"], event["nodes"], event["gpus"]) == (USERS[0], ["gpu2"], 1), event
    return f"failed after {delay:.0f} s: {event['cause']}"


def requeue(site):
    job = site.submit("requeue", torchrun("none", 25), "--requeue", "--open-mode=append")
    wait_until("the first steps", lambda: site.lines(f'{{job_id="{job}"}} |= "step=2 "'), 300, period=1)
    subprocess.run(["scontrol", "requeue", job], check=True)

    event, _ = site.wait_for(job, event="ended", status="succeeded")
    statuses = [event["status"] for event in site.events(job)]
    assert event["restarts"] == 1 and set(statuses[:-1]) <= {"waiting", "running", "retrying"}, site.events(job)
    return f"events: {statuses}"


def wrapped(site):
    (site.work / "fit.py").write_text(LIGHTNING)
    script = f"MASTER_ADDR=127.0.0.1 MASTER_PORT={free_port()} srun ./skald push --addr {site.url} --exec {sys.executable} -u fit.py"
    job = site.submit("wrapped", script, "--ntasks-per-node=2", "--requeue", "--open-mode=append", "--time=60", "--signal=USR1@600")
    wait_until("the first steps", lambda: site.lines(f'{{job_id="{job}"}} |= "step=2 "'), 300, period=1)
    subprocess.run(["scontrol", "update", f"jobid={job}", "timelimit=10"], check=True)
    wait_until("the requeue", lambda: "Restarts=1" in subprocess.getoutput(f"scontrol show job {job}"), 120, period=1)
    subprocess.run(["scontrol", "update", f"jobid={job}", "timelimit=60"], check=True)

    wait_until("the second start", lambda: len(site.lines(f'{{job_id="{job}"}} |~ "starting from [1-9]"')) == 2, 400, period=1)
    site.wait_for(job, event="ended", status="succeeded")
    assert site.lines(f'{{job_id="{job}"}} |= "Handling auto-requeue signal"')
    runs = json.loads(site.get("/api/v1/runs", query=f'{{job="skald-push", job_id="{job}"}}'))["runs"]
    statuses = [event["status"] for event in site.events(job)]
    assert [(run["id"], run["status"]) for run in runs] == [(job, "succeeded")], runs
    assert set(statuses[:-1]) <= {"waiting", "running", "retrying"}, site.events(job)
    return f"events: {statuses}"


def trial(site, steps, then="pass", tasks=1):
    """Returns a job step. All have the same command line, and differ only in their environment."""
    # A step that took the job's GPU would make the next one wait.
    return f"STEPS={steps} THEN='{then}' srun --exact --gres=none --ntasks={tasks} ./skald push --addr {site.url} --exec {sys.executable} trial.py"


def sweep(site):
    def submit(script):
        return site.submit("wrapped", script, "--ntasks=4", nodes="gpu2")

    hangs = submit(f"{trial(site, 30, 'time.sleep(3600)', tasks=2)} & {trial(site, 900, tasks=2)}")
    crashes = [submit(f"{trial(site, 10, '1 / 0')} {separator} {trial(site, 20)}") for separator in ["& sleep 3;", ";"]]
    fails_with_four = 'assert os.environ["SLURM_NTASKS"] == "2"'
    is_retried = submit(f"{trial(site, 3, fails_with_four, tasks=4)} || {trial(site, 3, fails_with_four, tasks=2)}")

    for job in crashes:
        event, _ = site.wait_for(job, status="failed")
        assert "ZeroDivisionError" in event["cause"], event
    site.wait_for(is_retried, event="ended", status="succeeded", restarts=1)
    event, _ = site.wait_for(hangs, event="stalled")
    assert "after step 30" in event["cause"], event
    assert [site.events(job)[-1]["status"] for job in crashes] == ["failed"] * 2
    return f"stalled: {event['cause']}"


def stopped_from_outside(site):
    script = f"{trial(site, 1)}; {trial(site, 900, tasks=4)}"
    cancelled, timed_out = [site.submit("wrapped", script, "--ntasks=4", option) for option in ["--time=60", "--time=1"]]
    wait_until("the first steps", lambda: site.lines(f'{{job_id="{cancelled}"}} |= "step=3 "'), 300, period=1)
    subprocess.run(["scancel", cancelled], check=True)

    site.wait_for(cancelled, event="ended", status="cancelled")
    event, _ = site.wait_for(timed_out, event="ended", status="failed", category="time_limit")
    assert "failed" not in [event["status"] for event in site.events(cancelled)], site.events(cancelled)
    return event["cause"]


def task_files(site):
    rank = f"RANK=$SLURM_PROCID WORLD_SIZE=2 MASTER_ADDR=127.0.0.1 MASTER_PORT={free_port()} exec {sys.executable} train.py raise 4"
    job = site.submit("tasks", f"srun --output %x-%j-%t.out bash -c '{rank}'", "--nodes=2", nodes="gpu[1-2]")
    event, delay = site.wait_for(job, status="failed")
    assert delay < FAILURE_SECONDS and re.match("rank 1: RuntimeError: .*mat1", event["cause"]) and event["node"] == "gpu2", (delay, event)
    return f"failed after {delay:.0f} s: {event['cause']}"


def bad_node(site):
    script = 'echo "step=1 loss=0.5"; if [ $SLURMD_NODENAME = gpu3 ]; then bash -c "kill -BUS \\$\\$"; exit; fi'
    jobs = [site.submit("fit", script, user=user, nodes=node) for user in USERS for node in ["gpu3", *NODES[:2] * 4]]
    for job in jobs:
        site.wait_for(job, event="ended")

    groups = json.loads(site.get("/api/v1/runs/summary", query='{job="slurm"}', group_by="node"))["groups"]
    assert [(group["name"], group["failed"]) for group in groups if group["suspicion"]["is_suspect"]] == [("gpu3", 4)], groups
    return str(groups[0]["suspicion"])


def node_down(site):
    job = site.submit("moved", "for step in $(seq 40); do echo step=$step loss=0.5; sleep 1; done", "--requeue", nodes="gpu4")
    wait_until("the first steps", lambda: site.lines(f'{{job_id="{job}"}} |= "step=2 "'), 300, period=1)
    subprocess.run(["scontrol", "update", "nodename=gpu4", "state=down", "reason=test"], check=True)
    site.wait_for(job, event="interrupted", failed_nodes=["gpu4"])

    subprocess.run(["scontrol", "update", f"jobid={job}", "reqnodelist=gpu1", "starttime=now"], check=True)
    event, _ = site.wait_for(job, event="ended", status="succeeded", failed_nodes=["gpu4"], nodes=["gpu1"])
    assert 0 < event["lost_gpu_hours"] < event["gpu_hours"], event
    return f"events: {[event['event'] for event in site.events(job)]}"


def foreign_file(site):
    secret = site.directory / "secret"
    secret.touch(0o600)
    secret.write_text("canary\n")
    job = site.submit("thief", f"ln -sf {secret} thief-$SLURM_JOB_ID.out; sleep 45", nodes="gpu2")

    site.wait_for(job, event="ended")
    assert not site.lines('{job="slurm"} |= "canary"')
    assert "allows only files of user" in (site.directory / "collector.log").read_text()
    return "refused"


def run(scenario, site):
    try:
        print(f"ok      {scenario.__name__}: {scenario(site)}", flush=True)
    except Exception as error:
        print(f"FAILED  {scenario.__name__}: {error!r}", flush=True)
        return False
    return True


def main():
    scenarios = {scenario.__name__: scenario for scenario in [hang, killed_rank, requeue, wrapped, sweep, stopped_from_outside, task_files, bad_node, node_down, foreign_file]}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda path: Path(path).resolve())
    parser.add_argument("--only", action="append", choices=scenarios)
    args = parser.parse_args()

    directory = Path(tempfile.mkdtemp(prefix="skald-slurm-"))
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(scenarios)) as pool:
        site = Site(args.binary, directory, stack)
        site.start()
        passed = list(pool.map(lambda name: run(scenarios[name], site), args.only or scenarios))
    if not all(passed):
        sys.exit(f"the logs are in {directory}")
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
