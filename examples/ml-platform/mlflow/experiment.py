"""An MLflow run that links to its logs. With FAIL=1 in the environment, it fails."""

from __future__ import annotations

import logging
import os
import random
import sys

import mlflow
import skald.mlflow

handler = logging.StreamHandler(sys.stdout)
handler.setFormatter(skald.JsonFormatter())
logging.basicConfig(level=logging.INFO, handlers=[handler])
logger = logging.getLogger("experiment")

mlflow.set_experiment("forest")
with mlflow.start_run() as run:
    link = skald.mlflow.link_logs(os.environ.get("SKALD_ADDR", "http://127.0.0.1:3100"), '{app="mlflow"}')
    logger.info("Starting experiment: %s", run.info.run_id)
    accuracy = 0.9 + random.random() / 20
    mlflow.log_metric("accuracy", accuracy)
    if os.environ.get("FAIL"):
        logger.error("experiment failed: accuracy is lower than the previous model's")
        mlflow.end_run("FAILED")
        sys.exit(1)
    logger.info("Experiment completed: accuracy=%.3f", accuracy, extra={"accuracy": accuracy, "logs": link})
