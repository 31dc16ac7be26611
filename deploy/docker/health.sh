#!/bin/sh
# Health check of a container, based on `loscar status`. A server is healthy if it replies, and a worker is healthy if
# one of its servers lists it as a member. Usage: loscar-health server|worker
# The server's check takes its TLS options from LOSCAR_PROBE, or uses the join URL that the server has written. The
# worker's check uses LOSCAR_SECURITY.
set -uf
[ ! -e "${TMPDIR:-/tmp}/failed" ] || exit 1

# Succeeds if the server lists this worker as a member.
is_member() {
    # shellcheck disable=SC2086  # options are split on purpose
    loscar status --json "$@" ${LOSCAR_SECURITY:-} | python3 -c '
import json, sys
sys.exit(sys.argv[1] not in [member["name"] for member in json.loads(sys.stdin.read() or "{}").get("members", [])])
' "${LOSCAR_NAME:-$(loscar-name || hostname)}"
}

case ${1:-} in
server)
    for url_file in /var/lib/loscar/checkpoints/local-url "${HOME:-/tmp}/.local/state/loscar/50051/local-url"; do
        if [ -z "${LOSCAR_JOIN:-}${LOSCAR_SECURITY:-}" ] && [ -f "$url_file" ]; then
            export LOSCAR_JOIN="@$url_file"
        fi
    done
    # shellcheck disable=SC2086
    exec loscar status --json ${LOSCAR_PROBE:-} >/dev/null
    ;;
worker)
    if [ -n "${LOSCAR_JOIN:-}" ]; then
        is_member
        exit
    fi
    for server in $(echo "${LOSCAR_SERVERS:-127.0.0.1:50051}" | tr ',;' '  '); do
        is_member "$server" && exit 0
    done
    exit 1
    ;;
*)
    echo "usage: loscar-health server|worker" >&2
    exit 2
    ;;
esac
