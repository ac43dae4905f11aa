"""One rank of a training job. The launcher sets RANK and WORLD_SIZE, as torchrun does.

With FAIL=1 in the environment, rank 1 sends itself SIGKILL to simulate an OOM kill.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import time

rank = int(os.environ["RANK"])
logging.basicConfig(
    level=logging.INFO,
    # Every record must have an `extra` attribute with a JSON string. `log` sets it through logging's `extra` dict.
    format='{"timestamp":"%(asctime)s","level":"%(levelname)s","message":"%(message)s","extra":%(extra)s}',
)
logger = logging.getLogger(__name__)


def log(message: str, **fields) -> None:
    logger.info(message, extra={"extra": json.dumps({"rank": rank, **fields})})


log("Training started", model_type="random_forest", dataset_size=10000, world_size=int(os.environ["WORLD_SIZE"]))
for epoch in range(5):
    time.sleep(0.2)
    log("epoch done", epoch=epoch, loss=round(1 / (epoch + 1 + rank / 10), 3))
    if os.environ.get("FAIL") and rank == 1 and epoch == 2:
        os.kill(os.getpid(), signal.SIGKILL)
log("Training completed")
