# The server and the worker that the other Compose files extend. The files in options/ pass on a variable for each
# option of `loscar server` and `loscar join`. To change anything else, list a file of your own in COMPOSE_FILE.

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
  # Restart containers that crash. After an error that would recur, a container idles and becomes unhealthy instead.
  restart: on-failure
  mem_limit: ${LOSCAR_MEMORY:-0}
  # This driver keeps the last 100 MB.
  logging:
    driver: local
  stop_grace_period: 30s

services:
  server:
    <<: *contained
    image: ${LOSCAR_SERVER_IMAGE:-loscar-server}
    # Stopping or replacing the container pauses the run; `loscar stop` ends it.
    command: server --project /project --idle-after-failure
    env_file: options/server.env
    volumes:
      - ${LOSCAR_PROJECT:-project}:/project
    healthcheck:
      test: ["CMD", "loscar-entry", "health"]
      interval: 15s
      timeout: 20s
      start_period: 10s
      retries: 3

  worker:
    <<: *contained
    image: ${LOSCAR_WORKER_IMAGE:-loscar-worker}
    command: join --project /project --idle-after-failure
    env_file: options/worker.env
    # DataLoader processes pass their batches through shared memory, for which the default of 64 MB is too small.
    shm_size: 64g
    volumes:
      - ${LOSCAR_PROJECT:-project}:/project
      - ${LOSCAR_DATA:-data}:/var/lib/loscar/data
