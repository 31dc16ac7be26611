#!/bin/sh
# Entry point of both images. loscar_container prepares and supervises `server` and `join`, which read their options
# from the environment; see docs/reference/environment.md. Any other command is passed to loscar.
case ${1:-} in
server | join | prepare | health) exec python -P -m loscar_container "$@" ;;
*) exec loscar "$@" ;;
esac
