# Overlay for compose.yaml that adds a standby server with its own volume. The workers fail over to it when the first
# server is lost, and it resumes the run once a majority of them has connected. This overlay cannot be combined with
# compose.shards.yaml.

x-worker: &worker
  environment:
    LOSCAR_SERVERS: server:50051,standby:50051
    LOSCAR_OVERLAY_STANDBY: "yes"

services:
  standby:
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
    # The run configuration must match that of the first server.
    command: >-
      server
      --listen 0.0.0.0:50051
      --run-name ${LOSCAR_RUN_NAME:-loscar}
      --density ${LOSCAR_DENSITY:-auto}
      --sync-interval ${LOSCAR_SYNC_INTERVAL:-auto}
      --rounds ${LOSCAR_ROUNDS:-200}
      --seed ${LOSCAR_SEED:-0}
      --linger ${LOSCAR_LINGER:-30s}
      --checkpoint-dir /var/lib/loscar/checkpoints/${LOSCAR_RUN_NAME:-loscar}
      --checkpoint-every ${LOSCAR_CHECKPOINT_EVERY:-30s}
      --resume
      ${LOSCAR_SERVER_ARGS:-}
    environment:
      LOSCAR_LOG_FORMAT: ${LOSCAR_LOG_FORMAT:-auto}
      LOSCAR_SECURITY: --insecure
      # Scraped only if compose.monitoring.yaml is used.
      LOSCAR_METRICS: 0.0.0.0:9500
    volumes:
      - standby:/var/lib/loscar/checkpoints
    healthcheck:
      test: ["CMD", "loscar-health", "server"]
      interval: 15s
      timeout: 20s
      start_period: 10s
      retries: 3

  worker:
    <<: *worker
  worker-slow:
    <<: *worker
  worker-slower:
    <<: *worker

volumes:
  standby:
