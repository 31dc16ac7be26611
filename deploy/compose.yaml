# One server and workers of different speeds on a private network; start it with `make up`, and see
# docs/guides/docker-compose.md. Works with Compose 1.29 and newer. Settings come from the environment, or from a .env
# file in this directory.

x-worker: &worker
  extends: {file: compose.base.yaml, service: worker}
  depends_on:
    - server

x-worker-settings: &worker-settings
  # The workers find the server's certificate and token in the project.
  LOSCAR_JOIN: server:50051
  LOSCAR_MAIN_WORKER: worker-1

services:
  server:
    extends: {file: compose.base.yaml, service: server}
    environment:
      LOSCAR_ADVERTISE: server
      LOSCAR_MAIN_WORKER: worker-1
    ports:
      # The dashboard has no TLS, so only this host may reach it.
      - "127.0.0.1:${LOSCAR_DASHBOARD_PORT:-8080}:8080"

  worker:
    <<: *worker
    cpus: ${LOSCAR_CPUS:-1}
    environment:
      <<: *worker-settings
      LOSCAR_CPUS: ${LOSCAR_CPUS:-1}

  worker-slow:
    <<: *worker
    command: [join, --project, /project, --idle-after-failure, "--link=${LOSCAR_LINK_SLOW:-}"]
    cpus: ${LOSCAR_CPUS_SLOW:-0.5}
    environment:
      <<: *worker-settings
      LOSCAR_CPUS: ${LOSCAR_CPUS_SLOW:-0.5}

  worker-slower:
    <<: *worker
    command: [join, --project, /project, --idle-after-failure, "--link=${LOSCAR_LINK_SLOWER:-}"]
    cpus: ${LOSCAR_CPUS_SLOWER:-0.25}
    environment:
      <<: *worker-settings
      LOSCAR_CPUS: ${LOSCAR_CPUS_SLOWER:-0.25}

volumes:
  data:
  project:
