# Overlay for compose.yaml that shards the model over two servers, each of which averages half of the coordinates. Both
# wait for LOSCAR_MIN_WORKERS workers, which `make up` sets to the total over all worker services.

x-worker: &worker
  environment:
    LOSCAR_JOIN: server:50051;shard:50051

services:
  server:
    environment:
      LOSCAR_SHARD: 0/2
      LOSCAR_MIN_WORKERS: ${LOSCAR_MIN_WORKERS:-3}

  shard:
    extends: {file: compose.base.yaml, service: server}
    environment:
      LOSCAR_NAME: shard
      LOSCAR_ADVERTISE: shard
      LOSCAR_MAIN_WORKER: worker-1
      LOSCAR_SHARD: 1/2
      LOSCAR_MIN_WORKERS: ${LOSCAR_MIN_WORKERS:-3}
      # Scraped only if compose.monitoring.yaml is used.
      LOSCAR_METRICS: 0.0.0.0:9500

  worker:
    <<: *worker
  worker-slow:
    <<: *worker
  worker-slower:
    <<: *worker
