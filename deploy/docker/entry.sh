#!/bin/sh
# Entry point of both images. It adds options from the environment to the command and forwards signals to loscar.
# All variables are optional:
#   LOSCAR_SECURITY    TLS options, split at spaces (server, worker)
#   LOSCAR_METRICS     address at which Prometheus metrics are served (server, worker)
#   LOSCAR_ARGS        additional options, split at spaces (server, worker)
#   LOSCAR_JOIN        the server's join URL, or @FILE to read it from a file
#   LOSCAR_SERVERS     alternatively the servers as HOST:PORT[,HOST:PORT], with ; between shards
#   LOSCAR_NAME        the worker's name (default: see name.py)
#   LOSCAR_DEVICE      the device on which the worker trains
#   LOSCAR_NUM_PARTITIONS
#                      number of partitions into which the workers divide the samples
#   LOSCAR_WORKER_CHECKPOINT_DIR
#                      directory in which the worker saves its checkpoint, and from which it resumes
#   LOSCAR_MODEL_DIR   directory in which the worker saves the model when it leaves
#   LOSCAR_LINK        an emulated link to put between the worker and each of its servers
#   LOSCAR_IDLE_WHEN_FINISHED
#                      if not empty, the worker's container stays until it is stopped after the run has finished
#   LOSCAR_OVERLAY_…   set by the overlays deploy/compose.*.yaml that are in use
set -euf

case ${1:-} in
server)
    # shellcheck disable=SC2086  # word splitting is intended
    exec loscar "$@" ${LOSCAR_METRICS:+--metrics "$LOSCAR_METRICS"} ${LOSCAR_SECURITY:-} ${LOSCAR_ARGS:-}
    ;;
join) shift ;;
*) exec loscar "$@" ;;
esac

name=${LOSCAR_NAME:-$(loscar-name || hostname)}
servers=${LOSCAR_SERVERS:-}
if [ -n "${LOSCAR_LINK:-}" ] && [ -n "$servers" ]; then
    linked=
    port=50061
    for server in $(echo "$servers" | tr ';' ' '); do
        pipe=/tmp/link-$port
        rm -f "$pipe"
        mkfifo "$pipe"
        loscar link "$LOSCAR_LINK" --listen "127.0.0.1:$port" --to "$server" >"$pipe" &
        # The emulator prints one line once it is listening. If it exits instead, exit with its status.
        read -r _ <"$pipe" || wait $!
        linked=${linked:+$linked;}127.0.0.1:$port
        port=$((port + 1))
    done
    servers=$linked
fi
# An existing volume has no directories for a new run yet. If they cannot be created, loscar reports the error.
mkdir "${LOSCAR_WORKER_CHECKPOINT_DIR:-/tmp}" "${LOSCAR_MODEL_DIR:-/tmp}" 2>/dev/null || true

# On SIGTERM or SIGINT, a worker drains and exits with 0, which an orchestrator would take as completion. Exit with 143
# instead, so that the worker is restarted after a reboot or on another node.
stop_requested=
worker=
trap 'stop_requested=1; [ -z "$worker" ] || kill -TERM "$worker" || true' TERM INT
# shellcheck disable=SC2086
loscar join --name "$name" ${servers:+"$servers"} \
    ${LOSCAR_WORKER_CHECKPOINT_DIR:+--checkpoint "$LOSCAR_WORKER_CHECKPOINT_DIR/$name.state"} \
    ${LOSCAR_MODEL_DIR:+--save-model "$LOSCAR_MODEL_DIR/$name.safetensors"} \
    ${LOSCAR_NUM_PARTITIONS:+--num-partitions "$LOSCAR_NUM_PARTITIONS"} \
    "$@" ${LOSCAR_DEVICE:+--device "$LOSCAR_DEVICE"} ${LOSCAR_METRICS:+--metrics "$LOSCAR_METRICS"} \
    ${LOSCAR_SECURITY:-} ${LOSCAR_ARGS:-} &
worker=$!
[ -z "$stop_requested" ] || kill -TERM "$worker"
status=0
wait "$worker" || status=$?
if [ -n "$stop_requested" ]; then
    status=0
    wait "$worker" || status=$?
    [ "$status" != 0 ] || status=143
elif [ "$status" = 0 ] && [ -n "${LOSCAR_IDLE_WHEN_FINISHED:-}" ]; then
    # The trap passes a signal on to `sleep`.
    sleep infinity &
    worker=$!
    [ -z "$stop_requested" ] || kill -TERM "$worker"
    wait "$worker" || true
fi
exit "$status"
