# One worker that joins a server on another machine, using the join URL in the file `join-url` in this directory. The
# container's user must be able to read that file. See docs/guides/docker-compose.md.

services:
  worker:
    image: ${LOSCAR_WORKER_IMAGE:-loscar-worker}
    # The host name is the worker's name in the run.
    hostname: ${LOSCAR_NAME:?set it to a name that no other worker has}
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
    restart: ${LOSCAR_RESTART:-on-failure}
    mem_limit: ${LOSCAR_MEMORY:-0}
    logging:
      driver: ${LOSCAR_LOG_DRIVER:-local}
    stop_grace_period: 30s
    cpus: ${LOSCAR_CPUS:-0}
    shm_size: 64g
    command: join
    environment:
      LOSCAR_JOIN: "@/etc/loscar/join-url"
      LOSCAR_PROJECT_DIR: /project
      LOSCAR_IDLE_WHEN_FAILED: "yes"
      LOSCAR_COMMAND: ${LOSCAR_COMMAND:-}
      LOSCAR_TASK: ${LOSCAR_TASK:-}
      LOSCAR_RUN_NAME: ${LOSCAR_RUN_NAME:-}
      LOSCAR_SEED: ${LOSCAR_SEED:-}
      LOSCAR_LOG_FORMAT: ${LOSCAR_LOG_FORMAT:-text}
      LOSCAR_LINK: ${LOSCAR_LINK:-}
      LOSCAR_CPUS: ${LOSCAR_CPUS:-0}
      LOSCAR_THREADS: ${LOSCAR_THREADS:-}
      LOSCAR_DEVICE: ${LOSCAR_DEVICE:-auto}
      LOSCAR_CONNECT_TIMEOUT: ${LOSCAR_CONNECT_TIMEOUT:-10m}
      LOSCAR_PARTITION: ${LOSCAR_PARTITION:-}
      LOSCAR_NUM_PARTITIONS: ${LOSCAR_NUM_PARTITIONS:-}
      LOSCAR_ARGS: ${LOSCAR_WORKER_ARGS:-}
      PIP_INDEX_URL:
      PIP_EXTRA_INDEX_URL:
      HF_TOKEN:
    volumes:
      - {type: bind, source: "${LOSCAR_JOIN_URL_FILE:-./join-url}", target: /etc/loscar/join-url, read_only: true}
      - ${LOSCAR_DATA:-data}:/var/lib/loscar/data
      - ${LOSCAR_PROJECT:-project}:/project

volumes:
  data:
  project:
