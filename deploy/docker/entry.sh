#!/bin/bash
# Entry point of both images. loscar_container prepares and supervises `server` and `join`, which read their options
# from the environment; see docs/reference/environment.md. Any other command is passed to loscar.

# On a busy host, a new Python process can take longer than the health check may. The check therefore only connects to
# the server's port.
if [ "${1:-}" = health ]; then
  read -r host port <"${TMPDIR:-/tmp}/loscar-port" && : <>"/dev/tcp/$host/$port"
  exit
fi

# Compose cannot know the host's user, so it starts a container as root. The container then becomes the project's
# owner, who must own the results too, and loses all capabilities. Under a rootless engine, that owner is root.
if [ -n "${BECOME_PROJECT_OWNER:-}" ] && [ "$EUID" = 0 ] && [ ! -O /project ]; then
  exec setpriv --reuid "$(stat -c %u /project)" --regid "$(stat -c %g /project)" --clear-groups "$0" "$@"
fi

case ${1:-} in
server | join | prepare | join-url | install) exec python -P -m loscar_container "$@" ;;
*) exec loscar "$@" ;;
esac
