# What can be set. The token is no option: it is the key `token` of the Secret `loscar-token`, which is made by hand.
apiVersion: v1
kind: ConfigMap
metadata:
  name: loscar-options
  labels:
    app.kubernetes.io/name: loscar
data:
  # The name of the run: a server that comes back, with its checkpoints or without, is recognised by it. Each run has
  # folders of its own.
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
  # Further options of each command, split at spaces; the last one of its kind counts.
  LOSCAR_SERVER_ARGS: ""
  LOSCAR_WORKER_ARGS: ""
