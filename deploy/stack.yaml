# A server and the workers of a task on Docker Swarm; see docs/guides/clusters.md. `docker stack deploy` does not build
# images, so they must be in a registry that the nodes can reach. Every ${…} variable is read from that command's
# environment.
version: "3.8"

x-contained: &contained
  read_only: true
  cap_drop:
    - ALL
  logging:
    driver: ${LOSCAR_LOG_DRIVER:-local}
  stop_grace_period: 30s
  networks:
    - run
  secrets:
    - {source: token, uid: "10001", gid: "10001", mode: 0400}
  # Health checks are disabled, because Swarm replaces unhealthy containers. That would interrupt a server that is only
  # busy, and kill a worker that could keep training without its server.
  healthcheck:
    disable: true

x-policy: &policy
  # Restart containers that fail, with a limit, because an invalid option fails every time. A clean exit is final.
  condition: on-failure
  delay: 5s
  max_attempts: ${LOSCAR_RESTARTS:-5}
  window: 10m

x-worker: &worker
  <<: *contained
  image: ${LOSCAR_WORKER_IMAGE:-loscar-worker}
  command: >-
    join
    --run-name ${LOSCAR_RUN_NAME:-loscar}
    --task ${LOSCAR_TASK:-digits}
    --partition ${LOSCAR_PARTITION:-iid}
    --seed ${LOSCAR_SEED:-0}
    --threads ${LOSCAR_THREADS:-1}
    --device ${LOSCAR_DEVICE:-auto}
    --connect-timeout ${LOSCAR_CONNECT_TIMEOUT:-1m}
    ${LOSCAR_WORKER_ARGS:-}
  environment:
    LOSCAR_SERVERS: server:50051
    LOSCAR_COMMAND: "${LOSCAR_COMMAND:-}" # It is rejected, because the nodes share no project directory.
    LOSCAR_LINK: "${LOSCAR_LINK:-}"
    LOSCAR_LOG_FORMAT: ${LOSCAR_LOG_FORMAT:-auto}
    LOSCAR_SECURITY: --insecure --token-file /run/secrets/token
    LOSCAR_NUM_PARTITIONS: "${LOSCAR_NUM_PARTITIONS:-}"
    LOSCAR_MODEL_DIR: /var/lib/loscar/models/${LOSCAR_RUN_NAME:-loscar}
  volumes:
    - ${LOSCAR_DATA:-data}:/var/lib/loscar/data
    - models:/var/lib/loscar/models
    - {type: tmpfs, target: /tmp}

services:
  server:
    <<: *contained
    image: ${LOSCAR_SERVER_IMAGE:-loscar-server}
    command: >-
      server
      --listen 0.0.0.0:50051
      --run-name ${LOSCAR_RUN_NAME:-loscar}
      --density ${LOSCAR_DENSITY:-auto}
      --sync-interval ${LOSCAR_SYNC_INTERVAL:-auto}
      --rounds ${LOSCAR_ROUNDS:-200}
      --seed ${LOSCAR_SEED:-0}
      --linger ${LOSCAR_LINGER:-30s}
      --checkpoint-dir /var/lib/loscar/checkpoints/${LOSCAR_RUN_NAME:-loscar}
      --checkpoint-every ${LOSCAR_CHECKPOINT_EVERY:-30s}
      --resume
      ${LOSCAR_SERVER_ARGS:-}
    environment:
      LOSCAR_LOG_FORMAT: ${LOSCAR_LOG_FORMAT:-auto}
      # No port is published, so only containers on this encrypted overlay network can reach the server.
      LOSCAR_SECURITY: --insecure --token-file /run/secrets/token
    volumes:
      - checkpoints:/var/lib/loscar/checkpoints
      - {type: tmpfs, target: /tmp}
    deploy:
      # Pin the server to the node that has the checkpoint volume.
      placement:
        constraints:
          - node.role == manager
      restart_policy: *policy
      resources: {limits: {memory: "${LOSCAR_MEMORY:-0}"}}
      # Resolve to the container's own address, because a virtual IP drops idle connections.
      endpoint_mode: dnsrr

  # The host name is the worker's name, so a restarted task has the same name on any node.
  worker:
    <<: *worker
    hostname: "worker-{{.Task.Slot}}"
    deploy:
      replicas: ${LOSCAR_WORKERS:-1}
      restart_policy: *policy
      resources: {limits: {cpus: "${LOSCAR_CPUS:-1}", memory: "${LOSCAR_MEMORY:-0}"}}

  worker-slow:
    <<: *worker
    hostname: "worker-slow-{{.Task.Slot}}"
    deploy:
      restart_policy: *policy
      resources: {limits: {cpus: "${LOSCAR_CPUS_SLOW:-0.5}", memory: "${LOSCAR_MEMORY:-0}"}}

  worker-slower:
    <<: *worker
    hostname: "worker-slower-{{.Task.Slot}}"
    deploy:
      restart_policy: *policy
      resources: {limits: {cpus: "${LOSCAR_CPUS_SLOWER:-0.25}", memory: "${LOSCAR_MEMORY:-0}"}}

networks:
  run:
    driver: overlay
    driver_opts:
      encrypted: ""

volumes:
  checkpoints:
  data:
  models:

secrets:
  token:
    external: true
    name: ${LOSCAR_TOKEN_SECRET:-loscar-token}
