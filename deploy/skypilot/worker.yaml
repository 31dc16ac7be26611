# One worker on a spot GPU of the cheapest cloud that SkyPilot has credentials for. The server runs elsewhere, at a fixed
# address. Launch one job per worker from the repository root; see docs/guides/clusters.md.
#
# This task was never launched on a cloud. SkyPilot 0.14.1 accepts the file, and its `run` script was tested on one
# machine with a bucket that rclone mounted.
name: loscar-worker
workdir: .

resources:
  accelerators: {"L4:1", "A10G:1", "A10:1", "T4:1"}
  use_spot: true
  job_recovery:
    # SkyPilot always replaces a preempted machine. It also restarts the worker, without a limit, after these exit codes:
    # the server was lost (19), or a signal stopped the worker (130, 143). A worker that finds no server at its start (4)
    # ends the job, or it would rent GPUs forever after the run. Other errors need an operator.
    recover_on_exit_codes: [19, 130, 143]

# Variables without a value must be passed with --env.
envs:
  # Unique in the run. A replacement machine finds the worker's checkpoint by this name.
  LOSCAR_NAME:
  # The server's --run-name.
  LOSCAR_RUN_NAME:
  # An existing bucket, such as s3://NAME or gs://NAME. Keep it private: a checkpoint contains the worker's secret.
  LOSCAR_BUCKET:
  LOSCAR_TASK: digits
  LOSCAR_DEVICE: cuda
  # This must be longer than the upload of a checkpoint, because the next checkpoint replaces one that is still pending.
  LOSCAR_WORKER_CHECKPOINT_EVERY: 5m
  LOSCAR_ARGS: ""

secrets:
  LOSCAR_JOIN:

file_mounts:
  /bucket:
    source: ${LOSCAR_BUCKET}
    # Writes go to the local disk and are uploaded in the background, so that a checkpoint does not hold up training.
    mode: MOUNT_CACHED

setup: |
  set -e
  uv venv --allow-existing --python 3.11 ~/loscar-env
  uv pip install --python ~/loscar-env --constraint constraints.txt '.[worker]'

# The images' entry point exits with 143 after a signal, so that a shutdown does not count as the end of the run. Do not
# add `exec` or `set -e`: SkyPilot appends the commands that wait for the last upload to this script.
run: |
  export PATH=~/loscar-env/bin:$PATH
  export LOSCAR_WORKER_CHECKPOINT_DIR="/bucket/$LOSCAR_RUN_NAME" LOSCAR_MODEL_DIR="/bucket/$LOSCAR_RUN_NAME"
  sh deploy/docker/entry.sh join --run-name "$LOSCAR_RUN_NAME" --task "$LOSCAR_TASK" \
    --connect-timeout 10m --checkpoint-every "$LOSCAR_WORKER_CHECKPOINT_EVERY"
