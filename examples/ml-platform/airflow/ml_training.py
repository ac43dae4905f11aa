"""A DAG that prepares data and trains a model. With FAIL=1 in the environment, the training fails."""

from __future__ import annotations

import logging
import os
from datetime import datetime

from airflow.providers.standard.operators.python import PythonOperator
from airflow.sdk import DAG

logger = logging.getLogger(__name__)


def prepare_data():
    logger.info("Prepared 10000 rows")


def train_model():
    logger.info("Starting training job")
    if os.environ.get("FAIL"):
        logger.error("ERROR: labels and features have different lengths")
        raise ValueError("labels and features have different lengths")
    logger.info('Training completed {"experiment_id": "exp_123", "accuracy": 0.95}')


def log_failure(context):
    # Airflow logs "Marking run … failed", but queries and alerts search for "DAG … failed".
    logger.error("DAG %s failed", context["dag"].dag_id)


with DAG("ml_training", schedule=None, start_date=datetime(2026, 1, 1), on_failure_callback=log_failure) as dag:
    prepare = PythonOperator(task_id="prepare_data", python_callable=prepare_data)
    train = PythonOperator(task_id="train_model", python_callable=train_model, on_failure_callback=log_failure)
    prepare >> train

if __name__ == "__main__":
    dag.test()
