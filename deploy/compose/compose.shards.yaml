# Overlay for compose.yaml that shards the model over two servers, each of which averages half of the coordinates.

x-worker: &worker
  environment:
    LOSCAR_JOIN: server:50051;shard:50051

services:
  server:
    environment:
      LOSCAR_SHARD: 0/2

  shard:
    # An overlay's paths are relative to compose.yaml.
    extends: {file: deploy/compose/compose.base.yaml, service: server}
    command: server --project /project --compose --with-workers
    depends_on: [server]
    volumes:
      - {type: bind, source: "${LOSCAR_PROJECT:-./deploy/compose/demo}", target: /project}
    environment:
      LOSCAR_NAME: shard
      LOSCAR_ADVERTISE: shard
      LOSCAR_MAIN_WORKER: worker-1
      LOSCAR_SHARD: 1/2
      # Scraped only if compose.monitoring.yaml is used.
      LOSCAR_METRICS: 0.0.0.0:9500

  worker:
    <<: *worker
  worker-slow:
    <<: *worker
  worker-slower:
    <<: *worker
