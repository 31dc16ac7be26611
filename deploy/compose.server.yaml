# A server for workers on other machines, which connect with its join URL and compose.worker.yaml or compose.gpu.yaml.
# See docs/guides/docker-compose.md.

services:
  server:
    extends: {file: compose.base.yaml, service: server}
    environment:
      LOSCAR_ADVERTISE: ${LOSCAR_ADVERTISE:?set it to this machine's address, as the workers reach it}
      # The LOSCAR_NAME of the machine that evaluates and saves. By default, that is the first to join.
      LOSCAR_MAIN_WORKER: ${LOSCAR_MAIN_WORKER:-}
    ports:
      - "${LOSCAR_PUBLISH:-50051}:50051"
      # The dashboard has no TLS, so only this host may reach it.
      - "127.0.0.1:${LOSCAR_DASHBOARD_PORT:-8080}:8080"

volumes:
  project:
