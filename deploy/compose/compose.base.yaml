# The services that the other Compose files extend. The files in options/ pass on a variable for each option of
# `loscar server` and `loscar join`. To change anything else, list a file of your own in COMPOSE_FILE.

x-build: &build
  context: ../..
  dockerfile: deploy/docker/Dockerfile
  args:
    - BASE_IMAGE=${LOSCAR_BASE_IMAGE:-python:3.15-slim}
    - PIP_INDEX_URL
    - PIP_EXTRA_INDEX_URL
    - PIP_FIND_LINKS
    - PIP_TRUSTED_HOST
    # Compose 1 passes an unset variable as an empty one, which would replace the Dockerfile's default.
    - TORCH_INDEX_URL=${TORCH_INDEX_URL-https://download.pytorch.org/whl/cpu}

x-contained: &contained
  # No registry has these images.
  pull_policy: never
  # The entry point uses these capabilities to become the project's owner, and loses them in doing so.
  user: ${LOSCAR_USER:-0:0}
  cap_drop: [ALL]
  cap_add: [SETUID, SETGID, DAC_OVERRIDE]
  security_opt:
    - no-new-privileges:true
  read_only: true
  tmpfs:
    - /tmp
  working_dir: /project
  environment:
    BECOME_PROJECT_OWNER: "true"
    # Messages give the host's path of each file.
    LOSCAR_PATH_MAP: /project=${LOSCAR_PROJECT:-deploy/compose/demo}
  # Without a limit, a script with an error would restart forever. `docker compose up` starts it again.
  restart: on-failure:3
  mem_limit: ${LOSCAR_MEMORY:-0}
  # This driver keeps the last 100 MB.
  logging:
    driver: local
  stop_grace_period: 30s

services:
  # Checks the settings, and decides whether this `docker compose up` starts a new run or resumes the last one.
  prepare:
    <<: *contained
    image: ${LOSCAR_SERVER_IMAGE:-loscar-server}
    build: {<<: *build, target: server}
    command: prepare --project /project
    env_file: options/server.env
    restart: "no"

  # Stopping or replacing this container pauses the run; `loscar stop` ends it.
  server:
    <<: *contained
    image: ${LOSCAR_SERVER_IMAGE:-loscar-server}
    env_file: options/server.env

  # A worker that uses the image of the next service. Two builds with the same name would conflict.
  further-worker: &worker
    <<: *contained
    image: ${LOSCAR_WORKER_IMAGE:-loscar-worker}
    env_file: options/worker.env
    # DataLoader processes pass their batches through shared memory, for which the default of 64 MB is too small.
    shm_size: 64g

  worker:
    <<: *worker
    build: {<<: *build, target: worker}
