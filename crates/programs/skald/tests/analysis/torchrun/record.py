"""Records the output of train.py under torchrun as container logs (CRI format). See README.md."""

import datetime
import os
import re
import selectors
import socket
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
TEE = ["--tee", "3"]
# The name of the log, the fault, the rank that has it, and the options of torchrun.
JOBS = {
    "exception": ("exception", 2, TEE),
    "kill": ("kill", 1, TEE),
    "hang": ("hang", 3, TEE),
    "nan": ("nan", 1, TEE),
    "success": ("none", 0, TEE),
    "exception-plain": ("exception", 3, []),
    "hang-plain": ("hang", 2, []),
    "restart": ("restart", 1, [*TEE, "--max-restarts", "1"]),
}


def neutralize(line):
    line = line.replace(str(HERE), "/workspace").replace(sys.prefix, "/opt/conda")
    line = re.sub(r"/\S*(?=/third_party/)", "/pytorch", line)
    return re.sub(rf"(host +: ).*|\b{re.escape(socket.gethostname())}\b", r"\1trainer-0", line)


def record(name, fault, rank, options):
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "4", "--master-addr", "127.0.0.1"]
    command += [*options, str(HERE / "train.py"), fault, str(rank)]
    env = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "PYTHONUNBUFFERED": "1", "TZ": "UTC"}
    job = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    pipes, partial = selectors.DefaultSelector(), {"stdout": b"", "stderr": b""}
    pipes.register(job.stdout, selectors.EVENT_READ, "stdout")
    pipes.register(job.stderr, selectors.EVENT_READ, "stderr")
    with open(HERE / f"{name}.log", "w") as log:
        while pipes.get_map():
            for pipe, _ in pipes.select():
                if not (data := os.read(pipe.fd, 1 << 16)):
                    pipes.unregister(pipe.fileobj)
                *lines, partial[pipe.data] = (partial[pipe.data] + data).split(b"\n")
                for line in lines:
                    now = datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%S.%f000Z")
                    print(now, pipe.data, "F", neutralize(line.decode()), file=log)
    print(name, "exited with", job.wait())


for name in sys.argv[1:] or JOBS:
    record(name, *JOBS[name])
