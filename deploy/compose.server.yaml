# A server for workers on other machines, which connect with its join URL and compose.worker.yaml or compose.gpu.yaml.
# See docs/guides/docker-compose.md.
#
# It inherits these settings from compose.yaml. `make up` rejects those that no file in use mentions.
#   ${LOSCAR_COMMAND} ${LOSCAR_TASK} ${LOSCAR_RUN_NAME} ${LOSCAR_SEED} ${LOSCAR_WORKERS} ${LOSCAR_ROUNDS}
#   ${LOSCAR_DENSITY} ${LOSCAR_SYNC_INTERVAL} ${LOSCAR_LINGER} ${LOSCAR_CHECKPOINT_EVERY} ${LOSCAR_SERVER_ARGS}
#   ${LOSCAR_DASHBOARD_PORT} ${LOSCAR_SERVER_IMAGE} ${LOSCAR_USER} ${LOSCAR_RESTART} ${LOSCAR_MEMORY}
#   ${LOSCAR_LOG_FORMAT} ${LOSCAR_LOG_DRIVER}

services:
  server:
    extends:
      file: compose.yaml
      service: server
    environment:
      LOSCAR_ADVERTISE: ${LOSCAR_ADVERTISE:?set it to this machine's address, as the workers reach it}
      # The LOSCAR_NAME of the machine that evaluates and saves. By default, that is the first to join.
      LOSCAR_MAIN_WORKER: ${LOSCAR_MAIN_WORKER:-}
    ports:
      - "${LOSCAR_PUBLISH:-50051}:50051"

networks:
  run:

volumes:
  project:
