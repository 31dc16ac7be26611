# A server for workers on other machines, which connect with its join URL and compose.worker.yaml or compose.gpu.yaml.
# See docs/compose.md.

x-server: &server
  volumes:
    - {type: bind, source: "${LOSCAR_PROJECT:-./demo}", target: /project}
  environment:
    LOSCAR_ADVERTISE: ${LOSCAR_ADVERTISE:?set it to this machine's address, as the workers reach it}
    LOSCAR_LISTEN: 0.0.0.0:${LOSCAR_PUBLISH:-50051}
    # The LOSCAR_NAME of the machine that evaluates and saves. By default, that is the first to join.
    LOSCAR_MAIN_WORKER: ${LOSCAR_MAIN_WORKER:-}

services:
  prepare:
    <<: *server
    extends: {file: compose.base.yaml, service: prepare}

  server:
    <<: *server
    extends: {file: compose.base.yaml, service: server}
    command: server --project /project --compose
    depends_on:
      prepare: {condition: service_completed_successfully}
    networks:
      # `prepare` looks this name up to learn whether a run is in progress.
      default: {aliases: [servers.invalid]}
    ports:
      # The dashboard has no TLS, so only this host may reach it.
      - "127.0.0.1:${LOSCAR_DASHBOARD_PORT:-8080}:8080"
      - "${LOSCAR_PUBLISH:-50051}:${LOSCAR_PUBLISH:-50051}"
