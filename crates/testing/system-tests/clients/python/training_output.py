"""Checks the output of loguru and tqdm with the collector and `skald push`.

Arguments: server URL, `skald` binary, the chart's collector configuration, an empty directory.
"""

import json
import re
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import urlopen

from loguru import logger

url, skald, chart_config, directory = sys.argv[1:]
directory = Path(directory)

# The second pattern also matches the compressed files.
PATTERNS = {"loguru": "app*.log", "loguru-all": "app*", "tqdm-file": "train.log"}
TQDM_JOBS = ["tqdm-file", "tqdm-pipe"]
ERROR = "RuntimeError: CUDA error: out of memory"
# Redraws a bar until the file `stop` exists and the line exceeds 256 KiB, and then fails.
TRAINING = """
import os, time, tqdm
with tqdm.tqdm(desc="epoch", total=10**6, mininterval=0, miniters=1, ncols=100) as bar:
    while bar.n < 3000 or not os.path.exists("stop"):
        bar.update()
        time.sleep(0.002)
raise RuntimeError("CUDA error: out of memory")
"""


def stored(job):
    query = urlencode({"query": f'{{job="{job}"}}', "since": "1h", "direction": "forward"})
    with urlopen(f"{url}/api/v1/entries?{query}") as response:
        return [json.loads(entry)["line"] for entry in response]


def await_text(jobs, text):
    deadline = time.monotonic() + 90
    for job in jobs:
        while not any(text in line for line in stored(job)):
            assert time.monotonic() < deadline, f"{job}: {text!r} did not arrive"
            time.sleep(0.2)


def start(*command, **streams):
    process = processes.enter_context(subprocess.Popen(command, cwd=directory, **streams))
    processes.callback(process.kill)
    return process


def start_collector():
    stages = re.search(r"    pipeline_stages:\n(      .*\n)+", Path(chart_config).read_text())[0]
    config = "server: {disable: true}\npositions: {filename: positions.yaml}\n"
    config += f"clients: [{{url: '{url}/loki/api/v1/push'}}]\nscrape_configs:\n"
    for job, pattern in PATTERNS.items():
        labels = json.dumps({"job": job, "__path__": str(directory / pattern)})
        config += f"  - job_name: {job}\n{stages}    static_configs: [{{labels: {labels}}}]\n"
    (directory / "collector.yaml").write_text(config)
    return start(skald, "collect", f"-config.file={directory}/collector.yaml")


def write_with_loguru():
    logger.remove()
    logger.add(directory / "app.log", format="{message}", rotation="20 KB", compression="gz")
    lines = [f"step {number:04} {'x' * 90}" for number in range(900)]
    # A burst is smaller than a file, so the collector sees each file before it is rotated.
    for first in range(0, len(lines), 150):
        for line in lines[first : first + 150]:
            logger.info(line)
        await_text(["loguru", "loguru-all"], line)
    assert len(list(directory.glob("app.*.log.gz"))) >= 4
    return lines


def train_with_tqdm():
    with open(directory / "train.log", "wb") as log:
        start(sys.executable, "-c", TRAINING, stderr=log)
    piped = start(sys.executable, "-c", TRAINING, stderr=subprocess.PIPE)
    push = start(skald, "push", "--addr", url, "-l", "job=tqdm-pipe", stdin=piped.stderr)
    # Progress must be visible before the line ends.
    await_text(TQDM_JOBS, "epoch:")
    (directory / "stop").touch()
    await_text(TQDM_JOBS, ERROR)
    assert push.wait(90) == 0


with ExitStack() as processes:
    collector = start_collector()
    written = write_with_loguru()
    # This outlasts the hold of a possible copy, so a rotated file that is read again shows up below.
    train_with_tqdm()
    collector.terminate()
    collector.wait(90)

for job in "loguru", "loguru-all":
    assert sorted(stored(job)) == written, f"{job}: {len(stored(job))} lines instead of {len(written)}"
for job in TQDM_JOBS:
    assert sum(line.count(ERROR) for line in stored(job)) == 1, job
*bars, traceback = stored("tqdm-file")
assert traceback.startswith("Traceback") and traceback.endswith(ERROR), traceback
assert len(bars) < 100 and all(bar.count("epoch:") <= 1 for bar in bars), "the bar was not reduced"
