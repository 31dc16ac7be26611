#!/usr/bin/env bash
# `make up`: checks the settings, builds the images, starts the files in COMPOSE_FILE, and follows the run to its end.
# Arguments are passed to `docker compose up`. With --detach, the script returns once the containers have started.
set -eo pipefail
cd "$(dirname "$0")/.."
. deploy/settings.sh

# Compose reads this file too, and also lets the environment take precedence.
if [ -f deploy/.env ]; then
    while IFS='=' read -r name value || [ -n "$name" ]; do
        [[ ! $value =~ ^\"(.*)\"$|^\'(.*)\'$ ]] || value=${value:1:${#value}-2}
        [[ ! $name =~ ^[A-Z_]+$ ]] || [ -n "${!name}" ] || export "$name=$value"
    done <deploy/.env
fi
export COMPOSE_FILE=${COMPOSE_FILE:-deploy/compose.yaml} COMPOSE_PROJECT_NAME=${COMPOSE_PROJECT_NAME:-loscar}
arguments=()
for argument; do
    case $argument in -d | --detach) is_detached=1 ;; *) arguments+=("$argument") ;; esac
done

compose() { if docker compose version >/dev/null 2>&1; then docker compose "$@"; else docker-compose "$@"; fi; }
quietly() { output=$("$@" 2>&1) || fail "$output"; }
# Prints the names of the containers whose service matches the pattern $1. Further arguments are for `docker ps`.
containers() {
    docker ps "${@:2}" --filter "label=com.docker.compose.project=$COMPOSE_PROJECT_NAME" \
        --format '{{.Label "com.docker.compose.service"}} {{.Names}}' | sort | awk "\$1 ~ /^($1)\$/ { print \$2 }"
}
setting_of() { docker inspect --format '{{range .Config.Env}}{{println .}}{{end}}' "$1" | sed -n "s/^$2=//p"; }
project_of() { docker inspect --format '{{index .Config.Labels "loscar.project"}}' "$1"; }

files=${COMPOSE_FILE/compose.gpu.yaml/compose.worker.yaml}
# shellcheck disable=SC2086  # Word splitting is intended.
reject_unused_settings '\$\{NAME[:}]' ${files//:/ } deploy/compose.images.yaml
[[ $files == *compose.worker.yaml* ]] || has_server=1
if [[ $files != *compose.server.yaml* ]]; then
    has_workers=1
    require_project_for_command
elif [ -z "$LOSCAR_COMMAND$LOSCAR_TASK" ]; then
    fail "set LOSCAR_COMMAND or LOSCAR_TASK as on the workers, because the server divides only a command's work"
fi
[ -n "$has_workers" ] && essential='worker.*' || essential=server
resolve_project runs/compose
state_dir=$LOSCAR_PROJECT/.loscar
quietly docker info
# Under a rootless engine, the containers' root is this user.
[[ $output == *rootless* ]] && user=0:0 || user=$(id -u):$(id -g)
export LOSCAR_USER=${LOSCAR_USER:-$user}
settings=$(env | grep -E '^(LOSCAR_.*=.|COMPOSE_FILE=)' | sort | cksum)

start_run() {
    local images=
    [ -z "$has_server" ] || [ -n "$LOSCAR_SERVER_IMAGE" ] || images=server
    [ -z "$has_workers" ] || [ -n "$LOSCAR_WORKER_IMAGE" ] || images="$images worker"
    if [ -n "$images" ]; then
        echo "Building the images. The first build takes a few minutes."
        # shellcheck disable=SC2086
        LOSCAR_REVISION=$(git rev-parse HEAD 2>/dev/null || true) quietly compose -f deploy/compose.images.yaml build $images
    fi
    quietly compose down --remove-orphans
    # A task's workers on other machines keep their checkpoints under the run's name, so only the user can change it.
    if [ -n "$has_server" ] && [ -n "$has_workers$LOSCAR_COMMAND" ]; then
        quietly compose up --no-start "${arguments[@]}"
        [ -z "$has_workers" ] || [ -n "$(containers worker --all)" ] || fail "the service 'worker' needs a container"
        # The run waits for all workers, or a short script would end before the slowest had started.
        [ -z "$has_workers" ] || export LOSCAR_WORKERS=${LOSCAR_WORKERS:-$(containers 'worker.*' --all | grep -c .)}
        quietly compose run --rm -T --no-deps --entrypoint python server /opt/loscar/bin/select_run.py "$LOSCAR_RUN_NAME"
        grep -E '^(Not resuming|Starting|Resuming) [^ ]*[.,]( |$)' <<<"$output"
        export LOSCAR_RUN_NAME=$(sed -nE 's/^(Starting|Resuming) ([^ ]*)\.$/\2/p' <<<"$output")
    fi
    run_dir=$state_dir/${LOSCAR_RUN_NAME:-loscar}
    rm -rf "$state_dir"/{failed,crashes,join-url} "$run_dir"/{files,done}
    quietly compose up --detach "${arguments[@]}"
    # The containers create this directory, because their user may be another one.
    until [ -d "$state_dir" ]; do poll; done
    echo "$settings" >"$state_dir/settings"
}

# Waits for a moment. If a container has failed, pauses the run and exits with that container's exit code.
poll() {
    sleep 1
    if [ ! -e "$state_dir/failed" ]; then
        [ -z "$(containers "$essential")" ] && [ ! -e "$run_dir/done" ] && ! is_finished || return 0
        echo "The containers have stopped before the end of the run. To continue it, repeat the command." >&2
        exit 143
    fi
    for container in $(containers 'server|shard|worker.*'); do
        # The other workers have usually failed for the same reason.
        ! docker exec "$container" test -e /tmp/failed 2>/dev/null || break
    done
    kill "$follower" 2>/dev/null && [ "$container" = "$followed" ] || docker logs --tail 20 "$container" >&2
    quietly compose stop
    echo "loscar: $container has failed, so all containers were stopped. Correct the cause and repeat the command." >&2
    exit "$(cat "$state_dir/failed")"
}

is_finished() {
    [ -z "$has_workers" ] || { [ -z "$(containers 'worker.*')" ] && [ -e "$run_dir/done" ]; } || return
    [ -z "$has_server" ] || { [ -e "$run_dir/summary.json" ] && [ -e "$run_dir/report.html" ]; }
}

running=$(containers "$essential" | sed -n 1p)
if [ -n "$running" ]; then
    run_name=$(setting_of "$running" LOSCAR_RUN_NAME)
    run_dir=$(project_of "$running")/.loscar/${run_name:-loscar}
fi
if [ -z "$running" ] || is_finished || [ -e "${run_dir%/*}/failed" ]; then
    start_run
elif [ "$settings" = "$(cat "${run_dir%/*}/settings" 2>/dev/null)" ]; then
    [ "${#arguments[@]}" = 0 ] || LOSCAR_RUN_NAME=$run_name quietly compose up --detach --no-recreate "${arguments[@]}"
else
    fail "a run with other settings is in progress. Repeat its settings to scale or follow it, or pause it with 'make down'"
fi

if [ -n "$has_server" ]; then
    until [ -e "$state_dir/join-url" ]; do poll; done
    address=$(docker port "$(containers server)" 8080 | sed -n 1p)
    echo "Dashboard: http://$address/#token=$(sed 's|.*/[^.]*\.||' "$state_dir/join-url")"
    [ -n "$has_workers" ] || echo "Copy $state_dir/join-url to deploy/join-url on each worker's machine."
fi
[ -z "$is_detached" ] || exit 0

# The main worker prints what `loscar launch` would. For a task, the server's log has the progress.
[ -n "$has_workers" ] && [ -n "$LOSCAR_COMMAND" -o -z "$has_server" ] && service=worker || service=server
followed=$(containers $service --all | sed -n 1p)
trap 'kill "$follower" 2>/dev/null || true' EXIT
trap 'echo; echo "The run continues. Repeat the command to follow it, or pause it with: make down"; exit 130' INT
until is_finished; do
    if ! kill -0 "$follower" 2>/dev/null; then # The log ends whenever its container restarts.
        docker logs --follow ${follower:+--tail 0} "$followed" &
        follower=$!
    fi
    poll
done
poll
[ -n "$has_server" ] || exit 0
if [ -z "$LOSCAR_COMMAND" ] && [ -n "$has_workers" ]; then
    model=.loscar/${run_dir##*/}/models/$(containers worker --all | sed -n 1p).safetensors
    compose run --rm -T --no-deps worker evaluate --task "${LOSCAR_TASK:-digits}" "$model" 2>/dev/null || true
fi
echo "Report: $run_dir/report.html"
