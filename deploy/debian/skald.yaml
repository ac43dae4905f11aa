# Configuration of the `skald` service. Loki configuration files are also accepted. By default the server listens on
# 127.0.0.1:3100 and stores all data in /var/lib/skald.
# Reference: docs/configuration.md, in /usr/share/doc/skald or in the archive.
#
# server:
#   http_listen_address: 0.0.0.0
# compactor:
#   retention_enabled: true
# limits_config:
#   retention_period: 30d
