"""A small data-parallel training job that fails on request. See README.md."""

import datetime
import os
import signal
import sys
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

FAULT, CULPRIT = sys.argv[1], int(sys.argv[2])
STEPS, FAULT_STEP = 20, 12


def log(text):
    # One write per line, so that the lines of different ranks do not mix.
    os.write(1, f"{text}\n".encode())


def load_batch(fault):
    if fault == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if fault == "hang":
        time.sleep(3600)
    inputs = torch.randn(32, 7 if fault in ("exception", "restart") else 8)
    targets = inputs.sum(dim=1, keepdim=True)
    if fault == "nan":
        inputs[0, 0] = float("nan")
    time.sleep(0.1)
    return inputs, targets


def main():
    # With the default store, a restarted worker would read the addresses of the previous attempt.
    attempt, rank = os.environ["TORCHELASTIC_RESTART_COUNT"], int(os.environ["RANK"])
    store = dist.PrefixStore(attempt, dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])))
    dist.init_process_group("gloo", store=store, rank=rank, world_size=int(os.environ["WORLD_SIZE"]))
    group = dist.new_group(timeout=datetime.timedelta(seconds=15))
    torch.manual_seed(rank)
    model = DistributedDataParallel(torch.nn.Linear(8, 1), process_group=group)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    log(f"starting worker, world size {dist.get_world_size()}")
    for step in range(1, STEPS + 1):
        is_faulty = (step, rank, attempt) == (FAULT_STEP, CULPRIT, "0")
        inputs, targets = load_batch(FAULT if is_faulty else None)
        loss = torch.nn.functional.mse_loss(model(inputs), targets)
        log(f"step={step} loss={loss.item():.4f} lr=0.05")
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    dist.barrier()
    if rank == 0:
        log("Training completed")
    dist.destroy_process_group()


main()
