# Checks of the settings that up.sh and kubernetes/up.sh share. macOS has Bash 3.2, so they need nothing newer.

fail() {
    echo "loscar: $*" >&2
    exit 3
}

# Usage: reject_unused_settings PATTERN FILE... Fails for each setting in the environment that no FILE uses. PATTERN
# matches a use, with NAME for the setting's name. The variables of the `loscar` command are ignored.
reject_unused_settings() {
    for name in $(compgen -e LOSCAR_); do
        case $name in
        LOSCAR_PROJECT | LOSCAR_JOIN | LOSCAR_TOKEN | LOSCAR_DATA_DIR | LOSCAR_RELAY) ;;
        *) [ -z "${!name}" ] || grep -qE "${1//NAME/$name}" "${@:2}" || fail "$name has no effect in ${*:2}" ;;
        esac
    done
}

# Makes LOSCAR_PROJECT the absolute path of a writable directory. Without a project, the directory $1 gets the results.
resolve_project() {
    if [ -z "${LOSCAR_PROJECT:-}" ]; then
        LOSCAR_PROJECT=$1
        mkdir -p "$1"
    elif [ -z "${LOSCAR_COMMAND:-}${LOSCAR_TASK:-}" ]; then
        fail 'LOSCAR_PROJECT needs a command, such as LOSCAR_COMMAND="python train.py"'
    fi
    LOSCAR_PROJECT=${LOSCAR_PROJECT/#\~/$HOME}
    [ -d "$LOSCAR_PROJECT" ] && [ -w "$LOSCAR_PROJECT" ] || fail "LOSCAR_PROJECT must be a writable directory, got '$LOSCAR_PROJECT'"
    LOSCAR_PROJECT=$(cd "$LOSCAR_PROJECT" && pwd)
    export LOSCAR_PROJECT
}

require_project_for_command() {
    [ -z "${LOSCAR_COMMAND:-}" ] || [ -n "${LOSCAR_PROJECT:-}" ] ||
        fail "LOSCAR_COMMAND needs LOSCAR_PROJECT, the directory in which it runs"
}
