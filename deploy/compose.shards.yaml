# Overlay for compose.yaml that shards the model over two servers. Each server has its own volume and averages half of
# the coordinates. Both wait for LOSCAR_WORKERS workers, which must be the total over all worker services.

x-shard: &shard
  image: ${LOSCAR_SERVER_IMAGE:-loscar-server}
  read_only: true
  tmpfs:
    - /tmp
  cap_drop:
    - ALL
  security_opt:
    - no-new-privileges:true
  restart: ${LOSCAR_RESTART:-on-failure}
  mem_limit: ${LOSCAR_MEMORY:-0}
  logging:
    driver: ${LOSCAR_LOG_DRIVER:-local}
  stop_grace_period: 30s
  networks:
    - run
  healthcheck:
    test: ["CMD", "loscar-health", "server"]
    interval: 15s
    timeout: 20s
    start_period: 10s
    retries: 3
  environment:
    LOSCAR_LOG_FORMAT: ${LOSCAR_LOG_FORMAT:-auto}
    LOSCAR_SECURITY: --insecure
    # Scraped only if compose.monitoring.yaml is used.
    LOSCAR_METRICS: 0.0.0.0:9500

x-worker: &worker
  environment:
    LOSCAR_SERVERS: server:50051;shard:50051

services:
  server:
    # The command from compose.yaml, plus the shard and the number of workers to wait for.
    command: >-
      server
      --listen 0.0.0.0:50051
      --run-name ${LOSCAR_RUN_NAME:-loscar}
      --shard 0/2
      --min-workers ${LOSCAR_WORKERS:-3}
      --density ${LOSCAR_DENSITY:-auto}
      --sync-interval ${LOSCAR_SYNC_INTERVAL:-auto}
      --rounds ${LOSCAR_ROUNDS:-200}
      --seed ${LOSCAR_SEED:-0}
      --linger ${LOSCAR_LINGER:-30s}
      --checkpoint-dir /var/lib/loscar/checkpoints/${LOSCAR_RUN_NAME:-loscar}
      --checkpoint-every ${LOSCAR_CHECKPOINT_EVERY:-30s}
      --resume
      ${LOSCAR_SERVER_ARGS:-}

  shard:
    <<: *shard
    # No --rounds here, because shard 0 decides when the run ends.
    command: >-
      server
      --listen 0.0.0.0:50051
      --run-name ${LOSCAR_RUN_NAME:-loscar}
      --shard 1/2
      --min-workers ${LOSCAR_WORKERS:-3}
      --density ${LOSCAR_DENSITY:-auto}
      --sync-interval ${LOSCAR_SYNC_INTERVAL:-auto}
      --seed ${LOSCAR_SEED:-0}
      --linger ${LOSCAR_LINGER:-30s}
      --checkpoint-dir /var/lib/loscar/checkpoints/${LOSCAR_RUN_NAME:-loscar}
      --checkpoint-every ${LOSCAR_CHECKPOINT_EVERY:-30s}
      --resume
      ${LOSCAR_SERVER_ARGS:-}
    volumes:
      - shard:/var/lib/loscar/checkpoints

  worker:
    <<: *worker
  worker-slow:
    <<: *worker
  worker-slower:
    <<: *worker

volumes:
  shard:
