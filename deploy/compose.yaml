# One server and workers of different speeds on a private network; start it with `make up`, and see
# docs/guides/docker-compose.md. Works with docker-compose 1.29 and Compose v2. Every ${…} variable can be set in the
# environment or in a .env file in this directory, and docker/entry.sh turns it into an option.

x-contained: &contained
  user: ${LOSCAR_USER:-10001:10001}
  working_dir: /project
  labels:
    loscar.project: ${LOSCAR_PROJECT:-}
  read_only: true
  tmpfs:
    - /tmp
  cap_drop:
    - ALL
  security_opt:
    - no-new-privileges:true
  # Restart containers that crash. After an error that would recur, a container becomes unhealthy instead.
  restart: ${LOSCAR_RESTART:-on-failure}
  # Memory limit and logging per container. The log driver `local` keeps the last 100 MB.
  mem_limit: ${LOSCAR_MEMORY:-0}
  logging:
    driver: ${LOSCAR_LOG_DRIVER:-local}
  stop_grace_period: 30s
  networks:
    - run

x-settings: &settings
  LOSCAR_COMMAND: ${LOSCAR_COMMAND:-}
  LOSCAR_TASK: ${LOSCAR_TASK:-}
  # Workers recognize a restarted server by the run's name.
  LOSCAR_RUN_NAME: ${LOSCAR_RUN_NAME:-loscar}
  LOSCAR_SEED: ${LOSCAR_SEED:-}
  LOSCAR_LOG_FORMAT: ${LOSCAR_LOG_FORMAT:-text}
  LOSCAR_PROJECT_DIR: /project
  LOSCAR_MAIN_WORKER: "*worker[-_]1"
  LOSCAR_IDLE_WHEN_FAILED: "yes"

x-worker-settings: &worker-settings
  <<: *settings
  LOSCAR_JOIN: "@/project/.loscar/join-url"
  LOSCAR_SERVERS: server:50051
  LOSCAR_LINK: ${LOSCAR_LINK:-}
  LOSCAR_THREADS: ${LOSCAR_THREADS:-}
  LOSCAR_DEVICE: ${LOSCAR_DEVICE:-auto}
  LOSCAR_CONNECT_TIMEOUT: ${LOSCAR_CONNECT_TIMEOUT:-10m}
  LOSCAR_PARTITION: ${LOSCAR_PARTITION:-}
  LOSCAR_NUM_PARTITIONS: ${LOSCAR_NUM_PARTITIONS:-}
  LOSCAR_ARGS: ${LOSCAR_WORKER_ARGS:-}
  # Variables without a value are passed on from the host.
  PIP_INDEX_URL:
  PIP_EXTRA_INDEX_URL:
  HF_TOKEN:

x-worker: &worker
  <<: *contained
  image: ${LOSCAR_WORKER_IMAGE:-loscar-worker}
  command: join
  depends_on:
    - server
  # DataLoader processes pass their batches through shared memory, for which the default of 64 MB is too small.
  shm_size: 64g
  volumes:
    - ${LOSCAR_PROJECT:-project}:/project
    - ${LOSCAR_DATA:-data}:/var/lib/loscar/data

services:
  server:
    <<: *contained
    image: ${LOSCAR_SERVER_IMAGE:-loscar-server}
    # Stopping or replacing the container pauses the run; `loscar stop` ends it.
    command: server
    environment:
      <<: *settings
      LOSCAR_NAME: server
      LOSCAR_ADVERTISE: server
      LOSCAR_WORKERS: ${LOSCAR_WORKERS:-}
      LOSCAR_ROUNDS: ${LOSCAR_ROUNDS:-}
      LOSCAR_DENSITY: ${LOSCAR_DENSITY:-}
      LOSCAR_SYNC_INTERVAL: ${LOSCAR_SYNC_INTERVAL:-}
      LOSCAR_LINGER: ${LOSCAR_LINGER:-24h}
      LOSCAR_CHECKPOINT_EVERY: ${LOSCAR_CHECKPOINT_EVERY:-30s}
      LOSCAR_ARGS: ${LOSCAR_SERVER_ARGS:-}
    ports:
      # The dashboard has no TLS, so only this host may reach it. The engine takes a free port of the range.
      - "127.0.0.1:${LOSCAR_DASHBOARD_PORT:-8080-8099}:8080"
    volumes:
      - ${LOSCAR_PROJECT:-project}:/project
    healthcheck:
      test: ["CMD", "loscar-health", "server"]
      interval: 15s
      timeout: 20s
      start_period: 10s
      retries: 3

  worker:
    <<: *worker
    cpus: ${LOSCAR_CPUS:-1}
    environment:
      <<: *worker-settings
      LOSCAR_CPUS: ${LOSCAR_CPUS:-1}

  worker-slow:
    <<: *worker
    cpus: ${LOSCAR_CPUS_SLOW:-0.5}
    environment:
      <<: *worker-settings
      LOSCAR_CPUS: ${LOSCAR_CPUS_SLOW:-0.5}
      LOSCAR_OWN_LINK: ${LOSCAR_LINK_SLOW:-}

  worker-slower:
    <<: *worker
    cpus: ${LOSCAR_CPUS_SLOWER:-0.25}
    environment:
      <<: *worker-settings
      LOSCAR_CPUS: ${LOSCAR_CPUS_SLOWER:-0.25}
      LOSCAR_OWN_LINK: ${LOSCAR_LINK_SLOWER:-}

networks:
  run:

volumes:
  data:
  project:
