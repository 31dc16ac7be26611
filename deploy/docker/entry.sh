#!/bin/sh
# Entry point of both images: completes a command with what the environment says, and passes signals on to loscar. Read
# from the environment, all of them optional:
#   LOSCAR_SECURITY    options for TLS, split at spaces (server, worker)
#   LOSCAR_METRICS     where figures for Prometheus are served (server, worker)
#   LOSCAR_ARGS        further options, split at spaces (server, worker)
#   LOSCAR_JOIN        a worker's server: its ticket, or @FILE with the ticket
#   LOSCAR_SERVERS     or else its servers, HOST:PORT[,HOST:PORT], with ; between those of several shards
#   LOSCAR_NAME        a worker's name; default: see name.py
#   LOSCAR_DEVICE      where a worker computes
#   LOSCAR_WORKER_CHECKPOINT_DIR
#                      a worker saves its state here, and resumes from it
#   LOSCAR_MODEL_DIR   a worker saves the model here when it leaves
#   LOSCAR_LINK        a worker reaches its servers through an emulated link like this, one for each server
#   LOSCAR_OVERLAY_…   which of the files deploy/compose.*.yaml a worker was started with
set -euf

case ${1:-} in
server)
    # shellcheck disable=SC2086  # these are split on purpose
    exec loscar "$@" ${LOSCAR_METRICS:+--metrics "$LOSCAR_METRICS"} ${LOSCAR_SECURITY:-} ${LOSCAR_ARGS:-}
    ;;
worker) shift ;;
*) exec loscar "$@" ;;
esac

# Compose itself puts any files together. Left alone, these would have servers that no worker can reach.
if [ -n "${LOSCAR_OVERLAY_SHARDS:-}" ] && [ -n "${LOSCAR_OVERLAY_STANDBY:-}" ]; then
    echo "loscar: compose.shards.yaml and compose.standby.yaml do not go together" >&2
    exit 3
fi

name=${LOSCAR_NAME:-$(loscar-name || hostname)}
servers=${LOSCAR_SERVERS:-}
if [ -n "${LOSCAR_LINK:-}" ] && [ -n "$servers" ]; then
    linked=
    port=50061
    for shard in $(echo "$servers" | tr ';' ' '); do
        addresses=
        for server in $(echo "$shard" | tr , ' '); do
            pipe=/tmp/link-$port
            rm -f "$pipe"
            mkfifo "$pipe"
            loscar link "$LOSCAR_LINK" --listen "127.0.0.1:$port" --to "$server" >"$pipe" &
            # It says one line when it listens, and logs it; if it ends instead, this ends with its exit status.
            read -r _ <"$pipe" || wait $!
            addresses=${addresses:+$addresses,}127.0.0.1:$port
            port=$((port + 1))
        done
        linked=${linked:+$linked;}$addresses
    done
    servers=$linked
fi
# In a volume that is there, a new run has no folders yet. If they cannot be made, loscar says so.
mkdir "${LOSCAR_WORKER_CHECKPOINT_DIR:-/tmp}" "${LOSCAR_MODEL_DIR:-/tmp}" 2>/dev/null || true

# A worker that is told to leave does so in order and ends with 0. To an engine or a cluster that means done, which it
# is not: with 143 it is started again, when the host is back or in another place.
told=
worker=
trap 'told=1; [ -z "$worker" ] || kill -TERM "$worker" || true' TERM INT
# shellcheck disable=SC2086
loscar worker --name "$name" ${servers:+--server "$servers"} \
    ${LOSCAR_WORKER_CHECKPOINT_DIR:+--checkpoint "$LOSCAR_WORKER_CHECKPOINT_DIR/$name.state"} \
    ${LOSCAR_MODEL_DIR:+--save-model "$LOSCAR_MODEL_DIR/$name.safetensors"} \
    "$@" ${LOSCAR_DEVICE:+--device "$LOSCAR_DEVICE"} ${LOSCAR_METRICS:+--metrics "$LOSCAR_METRICS"} \
    ${LOSCAR_SECURITY:-} ${LOSCAR_ARGS:-} &
worker=$!
[ -z "$told" ] || kill -TERM "$worker"
status=0
wait "$worker" || status=$?
if [ -n "$told" ]; then
    status=0
    wait "$worker" || status=$?
    [ "$status" != 0 ] || status=143
fi
exit "$status"
