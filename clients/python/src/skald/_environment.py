"""What launchers and MLflow tell a process about itself."""

import os
import re
import sys


def launcher_run() -> str | None:
    """Returns the ID that all processes of the job share."""
    if run := os.environ.get("MLFLOW_RUN_ID"):
        return run
    if array := os.environ.get("SLURM_ARRAY_JOB_ID"):
        return f"{array}_{os.environ.get('SLURM_ARRAY_TASK_ID', 0)}"
    if job := os.environ.get("SLURM_JOB_ID"):
        return job
    rendezvous = os.environ.get("TORCHELASTIC_RUN_ID")
    if rendezvous != "none":
        return rendezvous

    # On one node, the directory that torchrun creates for a launch can stand in.
    directory = re.search(r"/none_(\w+)/attempt_", os.environ.get("TORCHELASTIC_ERROR_FILE", ""))
    return f"torchrun-{directory[1]}" if directory and os.environ.get("GROUP_WORLD_SIZE") == "1" else None


def rank() -> str | None:
    """Returns the global rank, according to the innermost launcher."""
    names = ("RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID")
    return next((os.environ[name] for name in names if name in os.environ), None)


def mlflow_run() -> str | None:
    """Returns the ID of the active MLflow run, without importing MLflow."""
    active_run = getattr(sys.modules.get("mlflow"), "active_run", None)
    run = active_run() if active_run else None
    return run.info.run_id if run else None


def is_in_hydra_job() -> bool:
    """Returns whether Hydra has started the program's main function, without importing Hydra."""
    config = getattr(sys.modules.get("hydra.core.hydra_config"), "HydraConfig", None)
    return bool(config and config.initialized())
