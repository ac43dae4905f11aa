"""Launches the ranks of a training job and reports those that were killed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

RANKS = 3
script = Path(__file__).with_name("train.py")
environment = os.environ | {"WORLD_SIZE": str(RANKS)}
ranks = [subprocess.Popen([sys.executable, script], env=environment | {"RANK": str(rank)}) for rank in range(RANKS)]
codes = [process.wait() for process in ranks]
for rank, code in enumerate(codes):
    if code == -9:
        # Imitate how Kubernetes reports an OOM kill.
        print(f"rank {rank} was killed: OOMKilled, exit code 137", flush=True)
sys.exit(any(codes))
