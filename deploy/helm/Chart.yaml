apiVersion: v2
name: skald
description: Skald, a replacement for Loki, and its collector, a replacement for Promtail
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.30.0-0"
keywords: [logs, loki, promtail, logging]
