# Configuration shared by all Skald processes in docker-compose.yml. Target, node name and zone are set per process
# through environment variables.
server:
  http_listen_address: 0.0.0.0
  grpc_listen_address: 0.0.0.0
auth:
  # The ports are published only on loopback, so clients may delete logs without an account.
  admin_open: true
  # If you add accounts, Prometheus reads /metrics with this token.
  metrics_token_file: /run/skald-metrics/token
common:
  path_prefix: /var/lib/skald
  # Each entry is replicated to three ingesters in different zones. A push is acknowledged once two have stored it.
  replication_factor: 3
  storage:
    s3:
      endpoint: http://s3:8333
      bucketnames: skald
      region: us-east-1
      s3forcepathstyle: true
memberlist:
  cluster_label: skald
  join_members: [ingester-a, ingester-b, ingester-c]
