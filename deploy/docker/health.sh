#!/bin/sh
# A container's health, asked for by gRPC with `loscar status`: a server answers; a worker is a member of the run at one
# of its servers. usage: loscar-health server|worker
# LOSCAR_PROBE holds the options of a client of the server, for TLS; a worker uses its own, LOSCAR_SECURITY. A server
# that lets others in by tickets has written one for this.
set -uf

# Succeeds if a server knows this worker.
knows() {
    # shellcheck disable=SC2086  # options are split on purpose
    loscar status --json "$@" ${LOSCAR_SECURITY:-} | python3 -c '
import json, sys
sys.exit(sys.argv[1] not in [member["name"] for member in json.loads(sys.stdin.read() or "{}").get("members", [])])
' "${LOSCAR_NAME:-$(loscar-name || hostname)}"
}

case ${1:-} in
server)
    for ticket in /var/lib/loscar/checkpoints/join-url "${HOME:-/tmp}/.local/state/loscar/50051/join-url"; do
        if [ -z "${LOSCAR_JOIN:-}${LOSCAR_SECURITY:-}" ] && [ -f "$ticket" ]; then
            export LOSCAR_JOIN="@$ticket"
        fi
    done
    # shellcheck disable=SC2086
    exec loscar status --json ${LOSCAR_PROBE:-} >/dev/null
    ;;
worker)
    if [ -n "${LOSCAR_JOIN:-}" ]; then
        knows
        exit
    fi
    for server in $(echo "${LOSCAR_SERVERS:-127.0.0.1:50051}" | tr ',;' '  '); do
        knows --server "$server" && exit 0
    done
    exit 1
    ;;
*)
    echo "usage: loscar-health server|worker" >&2
    exit 2
    ;;
esac
