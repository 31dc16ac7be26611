# Settings of the run. The token is not set here: create the Secret `loscar-token` with the key `token` manually.
apiVersion: v1
kind: ConfigMap
metadata:
  name: loscar-options
  labels:
    app.kubernetes.io/name: loscar
data:
  # The run name lets workers recognize a restarted server, with or without its checkpoints. Each run has its own
  # directories.
  LOSCAR_RUN_NAME: loscar
  LOSCAR_DENSITY: auto
  LOSCAR_SYNC_INTERVAL: auto
  LOSCAR_ROUNDS: "2000"
  LOSCAR_SEED: "0"
  LOSCAR_CHECKPOINT_EVERY: 30s
  LOSCAR_SERVERS: loscar-server-0.loscar-server:50051
  LOSCAR_TASK: digits
  LOSCAR_PARTITION: iid
  LOSCAR_DEVICE: auto
  LOSCAR_THREADS: "1"
  LOSCAR_WORKER_CHECKPOINT_EVERY: 30s
  # Additional options for each command, split at spaces. If an option is repeated, the last value applies.
  LOSCAR_SERVER_ARGS: ""
  LOSCAR_WORKER_ARGS: ""
