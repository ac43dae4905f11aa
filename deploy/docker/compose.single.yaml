# A single Skald process backed by object storage.
#
#   docker compose -f deploy/docker/compose.single.yaml up -d
name: skald-single

services:
  skald:
    image: skald
    pull_policy: build
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
      args: [SKALD_BASE_IMAGE]
    restart: unless-stopped
    environment:
      # The ports are published only on loopback, so clients may delete logs without an account.
      SKALD_AUTH__ADMIN_OPEN: "true"
      SKALD_COMMON__STORAGE__S3__ENDPOINT: http://s3:8333
      SKALD_COMMON__STORAGE__S3__BUCKETNAMES: skald
      SKALD_COMMON__STORAGE__S3__REGION: us-east-1
      SKALD_COMMON__STORAGE__S3__S3FORCEPATHSTYLE: "true"
      SKALD_RULER__NOTIFY_URL: ${NOTIFY_URL:-}
      SKALD_RULER__UI_URL: http://127.0.0.1:${SKALD_PORT:-3100}
      AWS_ACCESS_KEY_ID: skald
      AWS_SECRET_ACCESS_KEY: ${STORE_SECRET_KEY:-only-for-this-machine}
    volumes:
      - data:/var/lib/skald
    ports:
      - "127.0.0.1:${SKALD_PORT:-3100}:3100"
      - "127.0.0.1:${OTLP_PORT:-4317}:4317"
    depends_on:
      s3:
        condition: service_healthy

  s3:
    extends:
      file: ../../docker-compose.yml
      service: s3

  seaweedfs:
    extends:
      file: ../../docker-compose.yml
      service: seaweedfs

volumes:
  data:
  objects:
  store-socket:
