# A run on Docker Swarm, for `docker stack deploy`; see docs/clusters.md. The server and the main worker run on
# the node MAIN_NODE, and write to its directory LOSCAR_PROJECT. Every other node runs a worker. All containers use one
# image, which holds the project, and all of their connections use TLS and the token of the join URL.
version: "3.8"

x-contained: &contained
  # These messages must have no hyphen, after which `docker stack` would read a default value.
  image: ${LOSCAR_WORKER_IMAGE:?set it to the image that holds your project}
  user: ${LOSCAR_USER:?set it to the owner of LOSCAR_PROJECT, as UID:GID}
  working_dir: /project
  read_only: true
  cap_drop:
    - ALL
  logging:
    driver: local
  stop_grace_period: 30s
  networks:
    - nodes
  # Health checks are disabled, because Swarm replaces unhealthy containers. That would interrupt a server that is only
  # busy, and kill a worker that could keep training without its server.
  healthcheck:
    disable: true

x-deploy: &deploy
  # Without a limit, a script with an error would restart forever. A clean exit is final.
  restart_policy: {condition: on-failure, delay: 5s, max_attempts: 5, window: 15m}
  placement: {constraints: ["node.id == ${MAIN_NODE:?set it to the ID of the node that has LOSCAR_PROJECT}"]}
  resources: {limits: {cpus: "${LOSCAR_CPUS:-0}", memory: "${LOSCAR_MEMORY:-0}"}}
  # Resolve to the container's own address, because a virtual IP drops idle connections.
  endpoint_mode: dnsrr

x-project: &project
  type: bind
  source: ${LOSCAR_PROJECT:?set it to an empty directory for the results}
  target: /project

x-worker: &worker
  <<: *contained
  command: join --project /project
  env_file: compose/options/worker.env

x-worker-settings: &worker-settings
  LOSCAR_CPUS: "${LOSCAR_CPUS:-0}"
  # A node whose default runtime is NVIDIA's gives the worker its GPUs.
  NVIDIA_VISIBLE_DEVICES: all

services:
  server:
    <<: *contained
    command: server --project /project
    env_file: compose/options/server.env
    environment:
      LOSCAR_ADVERTISE: server
      LOSCAR_MAIN_WORKER: worker-1
      # A swarm publishes a port on all of a node's addresses, so the dashboard uses TLS as well as the token.
      LOSCAR_DASHBOARD: 0.0.0.0:8080
      LOSCAR_PATH_MAP: /project=${LOSCAR_PROJECT}
    ports:
      - {target: 8080, published: "${LOSCAR_DASHBOARD_PORT:-8080}", mode: host}
    volumes:
      - *project
      - {type: tmpfs, target: /tmp}
    deploy:
      <<: *deploy
      resources: {limits: {memory: "${LOSCAR_MEMORY:-0}"}}

  main:
    <<: *worker
    hostname: worker-1
    environment:
      <<: *worker-settings
      # This worker finds the server's certificate and token in the project.
      LOSCAR_JOIN: server:50051
      LOSCAR_MAIN_WORKER: worker-1
      LOSCAR_PATH_MAP: /project=${LOSCAR_PROJECT}
    volumes:
      - *project
      - ${LOSCAR_DATA:-data}:/var/lib/loscar/data
      - {type: tmpfs, target: /tmp}
      # DataLoader processes pass their batches through shared memory, for which the default of 64 MB is too small.
      - {type: tmpfs, target: /dev/shm}
    deploy: *deploy

  worker:
    <<: *worker
    # The host name is the worker's name. Nodes may have equal host names, but their IDs differ.
    hostname: '{{printf "%.40s-%.4s" .Node.Hostname .Node.ID}}'
    environment:
      <<: *worker-settings
      LOSCAR_JOIN: "@/run/secrets/join-url"
      # The server has options with these names too, and only the server gets their values.
      LOSCAR_LOCAL_STEPS: ""
      LOSCAR_MAX_BANDWIDTH: ""
      LOSCAR_OVERLAP_STEPS: ""
      LOSCAR_SYNC_INTERVAL: ""
    secrets:
      - join-url
    volumes:
      # The swarm deletes a volume without a name together with its container.
      - {type: volume, target: /project}
      - ${LOSCAR_DATA:-data}:/var/lib/loscar/data
      - {type: tmpfs, target: /tmp}
      - {type: tmpfs, target: /dev/shm}
    deploy:
      <<: *deploy
      mode: global
      placement: {constraints: ["node.id != ${MAIN_NODE}"]}

networks:
  # The default name may be taken by a Compose deployment on the manager.
  nodes:

volumes:
  data:

secrets:
  join-url:
    file: ${LOSCAR_PROJECT}/.loscar/join-url
