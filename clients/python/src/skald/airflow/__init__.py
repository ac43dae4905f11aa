"""Airflow provider that stores task logs in Skald or Grafana Loki."""

from __future__ import annotations

from skald import __version__


def provider_info() -> dict:
    """Returns the provider metadata and configuration options for Airflow."""

    def option(description: str, kind: str = "string", default: str | None = None, **extra) -> dict:
        return {
            "description": description,
            "version_added": "0.1.0",
            "type": kind,
            "example": None,
            "default": default,
            **extra,
        }

    return {
        "package-name": "skald-logs",
        "name": "Skald",
        "description": "Stores task logs in Skald or Grafana Loki.",
        "versions": [__version__],
        "config": {
            "skald": {
                "description": "Remote storage for task logs.",
                "options": {
                    "url": option("Base URL of Skald or Loki.", default="http://loki.logging:3100"),
                    "ui_url": option("URL of Skald's web UI as users reach it. The default is `url`.", default=""),
                    "tenant": option("Tenant ID, for multi-tenant servers.", default=""),
                    "user": option("User name for basic auth.", default=""),
                    "password": option("Password for basic auth, or a bearer token if no user is set.",
                                       default="", sensitive=True),
                    "labels": option("Labels added to all task logs, as a JSON object. The default is the pod's "
                                     "`namespace`, or else `airflow`, and the `app` `airflow`.", default=""),
                    "delete_local_logs": option("Delete the local log file after it is fully uploaded.",
                                                kind="boolean", default="False"),
                },
            }
        },
    }
