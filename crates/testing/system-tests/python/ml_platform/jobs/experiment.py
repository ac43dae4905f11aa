"""Trains under MLflow, and knows nothing of Skald: experiment.py RUN_NAME [crash]"""

import logging
import sys
import time

import mlflow

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
logger = logging.getLogger("experiment")


def train(epoch, columns):
    if columns != 12:
        raise ValueError(f"X has {columns} features, but the model is expecting 12 features as input")
    time.sleep(0.5)
    return 1 / epoch


mlflow.set_experiment("churn")
with mlflow.start_run(run_name=sys.argv[1]) as run:
    logger.info("Starting experiment: %s", run.info.run_id)
    mlflow.log_param("learning_rate", 0.01)
    for epoch in range(1, 7):
        loss = train(epoch, columns=11 if epoch == 5 and "crash" in sys.argv[2:] else 12)
        mlflow.log_metric("loss", loss, step=epoch)
        print(f"epoch={epoch} loss={loss:.4f}", flush=True)
    logger.info("Experiment completed: accuracy=0.95")
