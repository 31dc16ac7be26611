# One server and workers of different speeds on a private network; see docs/guides/docker-compose.md. Works with
# docker-compose 1.29 and Compose v2. Every ${…} variable can be set in the environment or in a .env file in this
# directory.

x-contained: &contained
  read_only: true
  tmpfs:
    - /tmp
  cap_drop:
    - ALL
  security_opt:
    - no-new-privileges:true
  # Restart containers that fail, but not those that exit cleanly. There is no retry limit, because the engine counts
  # failures over a container's lifetime, so a run of several weeks would eventually lose its server.
  restart: ${LOSCAR_RESTART:-on-failure}
  # Memory limit and logging per container. The log driver `local` keeps the last 100 MB.
  mem_limit: ${LOSCAR_MEMORY:-0}
  logging:
    driver: ${LOSCAR_LOG_DRIVER:-local}
  stop_grace_period: 30s
  networks:
    - run

x-worker: &worker
  <<: *contained
  image: ${LOSCAR_WORKER_IMAGE:-loscar-worker}
  depends_on:
    - server
  command: >-
    join
    --run-name ${LOSCAR_RUN_NAME:-loscar}
    --task ${LOSCAR_TASK:-digits}
    --partition ${LOSCAR_PARTITION:-iid}
    --seed ${LOSCAR_SEED:-0}
    --threads ${LOSCAR_THREADS:-1}
    --device ${LOSCAR_DEVICE:-auto}
    --connect-timeout ${LOSCAR_CONNECT_TIMEOUT:-1m}
    --checkpoint-every ${LOSCAR_WORKER_CHECKPOINT_EVERY:-30s}
    ${LOSCAR_WORKER_ARGS:-}
  environment:
    LOSCAR_SERVERS: server:50051
    LOSCAR_LOG_FORMAT: ${LOSCAR_LOG_FORMAT:-auto}
    LOSCAR_SECURITY: --insecure
    LOSCAR_NUM_PARTITIONS: "${LOSCAR_NUM_PARTITIONS:-}"
    LOSCAR_WORKER_CHECKPOINT_DIR: /var/lib/loscar/states/${LOSCAR_RUN_NAME:-loscar}
    LOSCAR_MODEL_DIR: /var/lib/loscar/models/${LOSCAR_RUN_NAME:-loscar}
  volumes:
    - ${LOSCAR_DATA:-data}:/var/lib/loscar/data
    - models:/var/lib/loscar/models
    - states:/var/lib/loscar/states

services:
  server:
    <<: *contained
    image: ${LOSCAR_SERVER_IMAGE:-loscar-server}
    # The run name is fixed so that workers recognize a restarted server, with or without its checkpoints. Stopping or
    # replacing the container pauses the run; `loscar stop` ends it.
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
      # No port is published, so only containers on this network and users who control the engine can reach the server.
      LOSCAR_SECURITY: --insecure
    volumes:
      - checkpoints:/var/lib/loscar/checkpoints
    healthcheck:
      test: ["CMD", "loscar-health", "server"]
      interval: 15s
      timeout: 20s
      start_period: 10s
      retries: 3

  worker:
    <<: *worker
    cpus: ${LOSCAR_CPUS:-1}

  worker-slow:
    <<: *worker
    cpus: ${LOSCAR_CPUS_SLOW:-0.5}

  worker-slower:
    <<: *worker
    cpus: ${LOSCAR_CPUS_SLOWER:-0.25}

networks:
  run:

volumes:
  checkpoints:
  data:
  models:
  states:
