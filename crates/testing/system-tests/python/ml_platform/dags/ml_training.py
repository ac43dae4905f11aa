"""Test DAG with a long-running task, a retried task, a mapped task and a sensor in reschedule mode."""

from __future__ import annotations

import logging
import time
from datetime import datetime, timedelta

try:
    from airflow.sdk import dag, task
except ImportError:
    from airflow.decorators import dag, task

logger = logging.getLogger(__name__)


@dag("ml_training", schedule=None, start_date=datetime(2026, 1, 1), catchup=False)
def ml_training():
    @task
    def train_model():
        logger.info("Starting training job")
        for epoch in range(6):
            print(f"epoch {epoch}")
            time.sleep(1)
        logger.info("Training completed", extra={"experiment_id": "exp_123", "accuracy": 0.95})

    @task(retries=1, retry_delay=timedelta(seconds=1))
    def flaky(ti=None):
        attempt = ti.try_number
        logger.info("this is attempt %s", attempt)
        if attempt == 1:
            raise RuntimeError("the first attempt fails")

    @task
    def evaluate(fold: int):
        logger.info("fold %s", fold)

    @task.sensor(mode="reschedule", poke_interval=1)
    def wait_for_data():
        logger.info("looked for data")
        return True

    train_model()
    flaky()
    evaluate.expand(fold=[0, 1, 2])
    wait_for_data()


ml_training()
