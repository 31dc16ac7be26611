# A run on Docker Swarm; start it with `make up-swarm`, and see docs/guides/clusters.md. That command builds the images,
# writes the join URL, and sets MAIN_NODE to the manager that has the project. The server and the main worker run there.
# Every other node runs a worker, which downloads the project. All of their connections use TLS and the run's token.
version: "3.8"

x-contained: &contained
  user: ${LOSCAR_USER}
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
  # After an error that would recur, a container idles instead of exiting. A clean exit is final.
  restart_policy: {condition: on-failure, delay: 5s}
  # The message must have no hyphen, after which `docker stack` would read a default value.
  placement: {constraints: ["node.id == ${MAIN_NODE:?see docs/guides/clusters.md}"]}
  resources: {limits: {cpus: "${LOSCAR_CPUS:-0}", memory: "${LOSCAR_MEMORY:-0}"}}
  # Resolve to the container's own address, because a virtual IP drops idle connections.
  endpoint_mode: dnsrr

x-worker: &worker
  <<: *contained
  image: ${LOSCAR_WORKER_IMAGE:-loscar-worker}
  env_file: compose/options/worker.env
  environment:
    LOSCAR_JOIN: "@/run/secrets/join-url"
    LOSCAR_MAIN_WORKER: worker-1
    LOSCAR_CPUS: "${LOSCAR_CPUS:-0}"
    # A node whose default runtime is NVIDIA's gives the worker its GPUs.
    NVIDIA_VISIBLE_DEVICES: all
  secrets:
    - join-url

services:
  server:
    <<: *contained
    image: ${LOSCAR_SERVER_IMAGE:-loscar-server}
    command: server --project /project --project-port 50052 --idle-after-failure
    env_file: compose/options/server.env
    environment:
      LOSCAR_ADVERTISE: server
      LOSCAR_MAIN_WORKER: worker-1
      # A swarm publishes a port on all of a node's addresses, so the dashboard uses TLS as well as the token.
      LOSCAR_DASHBOARD: 0.0.0.0:8080
    ports:
      - {target: 8080, published: "${LOSCAR_DASHBOARD_PORT:-8080}", mode: host}
    volumes:
      - {type: bind, source: "${LOSCAR_PROJECT}", target: /project}
      - {type: tmpfs, target: /tmp}
    deploy:
      <<: *deploy
      labels:
        loscar.project: ${LOSCAR_PROJECT}
      resources: {limits: {memory: "${LOSCAR_MEMORY:-0}"}}

  main:
    <<: *worker
    command: join --project /project --idle-after-failure
    hostname: worker-1
    volumes:
      - {type: bind, source: "${LOSCAR_PROJECT}", target: /project}
      - ${LOSCAR_DATA:-data}:/var/lib/loscar/data
      - {type: tmpfs, target: /tmp}
      # DataLoader processes pass their batches through shared memory, for which the default of 64 MB is too small.
      - {type: tmpfs, target: /dev/shm}
    deploy: *deploy

  worker:
    <<: *worker
    command: join --project /project --project-port 50052 --idle-after-failure
    # The host name is the worker's name. Nodes may have equal host names, but their IDs differ.
    hostname: '{{printf "%.40s-%.4s" .Node.Hostname .Node.ID}}'
    volumes:
      - projects:/project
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
  projects:

secrets:
  join-url:
    file: ${LOSCAR_PROJECT}/.loscar/join-url
