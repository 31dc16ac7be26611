# One worker that joins a server on another machine, using the join URL in the file `join-url` in this directory. The
# container's user (UID 10001) must be able to read that file. See docs/guides/docker-compose.md.

services:
  worker:
    image: ${LOSCAR_WORKER_IMAGE:-loscar-worker}
    # The host name is the worker's name in the run.
    hostname: ${LOSCAR_NAME:?set it to a name that no other worker has}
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
    command: >-
      join
      --run-name ${LOSCAR_RUN_NAME:-loscar}
      --task ${LOSCAR_TASK:-digits}
      --partition ${LOSCAR_PARTITION:-iid}
      --seed ${LOSCAR_SEED:-0}
      --connect-timeout ${LOSCAR_CONNECT_TIMEOUT:-1m}
      --checkpoint-every ${LOSCAR_WORKER_CHECKPOINT_EVERY:-30s}
      ${LOSCAR_WORKER_ARGS:-}
    environment:
      LOSCAR_JOIN: "@/etc/loscar/join-url"
      LOSCAR_LOG_FORMAT: ${LOSCAR_LOG_FORMAT:-auto}
      LOSCAR_DEVICE: ${LOSCAR_DEVICE:-auto}
      LOSCAR_NUM_PARTITIONS: "${LOSCAR_NUM_PARTITIONS:-}"
      LOSCAR_WORKER_CHECKPOINT_DIR: /var/lib/loscar/states/${LOSCAR_RUN_NAME:-loscar}
      LOSCAR_MODEL_DIR: /var/lib/loscar/models/${LOSCAR_RUN_NAME:-loscar}
    volumes:
      - {type: bind, source: "${LOSCAR_JOIN_URL_FILE:-./join-url}", target: /etc/loscar/join-url, read_only: true}
      - ${LOSCAR_DATA:-data}:/var/lib/loscar/data
      - models:/var/lib/loscar/models
      - states:/var/lib/loscar/states

volumes:
  data:
  models:
  states:
