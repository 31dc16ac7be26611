# A server and three workers of different speeds. `docker compose up` trains the demo, and this trains your script:
#   LOSCAR_PROJECT=~/my-project LOSCAR_COMMAND="python train.py" docker compose up
# Settings come from the environment or from .env. See docs/compose.md. It needs Compose 1.29 or newer.

x-project: &project
  type: bind
  source: ${LOSCAR_PROJECT:-./deploy/compose/demo}
  target: /project

x-worker: &worker
  extends: {file: deploy/compose/compose.base.yaml, service: further-worker}
  depends_on: [worker]
  volumes:
    - *project
    - ${LOSCAR_DATA:-data}:/var/lib/loscar/data
  networks:
    # The server counts the addresses of this name, so that it follows --scale.
    default: {aliases: [workers.invalid]}

x-worker-settings: &worker-settings
  # The workers find the server's certificate and token in the project.
  LOSCAR_JOIN: server:50051
  LOSCAR_MAIN_WORKER: worker-1
  # The main worker shows the progress, which the others need not repeat.
  LOSCAR_LOG_LEVEL: ${LOSCAR_LOG_LEVEL:-warning}

services:
  prepare:
    extends: {file: deploy/compose/compose.base.yaml, service: prepare}
    command: prepare --project /project --with-workers
    volumes: [*project]
    environment:
      LOSCAR_ADVERTISE: server

  server:
    extends: {file: deploy/compose/compose.base.yaml, service: server}
    command: server --project /project --compose --with-workers
    depends_on:
      prepare: {condition: service_completed_successfully}
    volumes: [*project]
    networks:
      # `prepare` looks this name up to learn whether a run is in progress.
      default: {aliases: [servers.invalid]}
    ports:
      # The dashboard has no TLS, so only this host may reach it.
      - "127.0.0.1:${LOSCAR_DASHBOARD_PORT:-8080}:8080"
    environment:
      LOSCAR_ADVERTISE: server
      LOSCAR_MAIN_WORKER: worker-1

  # The first container of this service is the main worker.
  worker:
    <<: *worker
    extends: {file: deploy/compose/compose.base.yaml, service: worker}
    command: join --project /project --compose
    depends_on: [server]
    cpus: ${LOSCAR_CPUS:-1}
    environment:
      <<: *worker-settings
      LOSCAR_CPUS: ${LOSCAR_CPUS:-1}
      LOSCAR_LOG_LEVEL: ${LOSCAR_LOG_LEVEL:-info}

  worker-slow:
    <<: *worker
    command: [join, --project, /project, --compose, "--link=${LOSCAR_LINK_SLOW:-}"]
    cpus: ${LOSCAR_CPUS_SLOW:-0.5}
    environment:
      <<: *worker-settings
      LOSCAR_CPUS: ${LOSCAR_CPUS_SLOW:-0.5}

  worker-slower:
    <<: *worker
    command: [join, --project, /project, --compose, "--link=${LOSCAR_LINK_SLOWER:-}"]
    cpus: ${LOSCAR_CPUS_SLOWER:-0.25}
    environment:
      <<: *worker-settings
      LOSCAR_CPUS: ${LOSCAR_CPUS_SLOWER:-0.25}

volumes:
  data:
