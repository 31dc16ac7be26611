#!/usr/bin/env bash
# `make up`: checks the settings, builds the images, starts the files in COMPOSE_FILE, and follows the run to its end.
# Arguments are passed to `docker compose up`. With --detach, the script returns once the containers have started.
set -eo pipefail
cd "$(dirname "$0")/.."
. deploy/settings.sh

# Compose reads this file too, and also lets the environment take precedence.
if [ -f deploy/.env ]; then
    while read -r line || [ -n "$line" ]; do
        [[ ${line%$'\r'} =~ ^(export )?([A-Z_]+)=(.*)$ ]] || continue
        name=${BASH_REMATCH[2]}
        value=${BASH_REMATCH[3]}
        [[ $value != *'$'* && $value != *' #'* ]] || fail "$name in deploy/.env must have no variable and no comment"
        [[ ! $value =~ ^\".*\"$|^\'.*\'$ ]] || value=${value:1:${#value}-2}
        [ -n "${!name}" ] || export "$name=$value"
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
elif [[ -n $LOSCAR_ADVERTISE && -n $LOSCAR_PUBLISH && ! $LOSCAR_ADVERTISE =~ :[0-9]+$ ]]; then
    LOSCAR_ADVERTISE+=:${LOSCAR_PUBLISH##*:}
fi
if [[ $LOSCAR_DATA == */* ]]; then
    LOSCAR_DATA=$(cd "${LOSCAR_DATA/#\~/$HOME}" && pwd) || fail "LOSCAR_DATA must be a directory or the name of a volume"
fi
[ -n "$has_workers" ] && essential='worker.*' || essential=server
resolve_project runs/compose
state_dir=$LOSCAR_PROJECT/.loscar
quietly docker info
# Under a rootless engine, the containers' root is this user.
[[ $output == *rootless* ]] && user=0:0 || user=$(id -u):$(id -g)
export LOSCAR_USER=${LOSCAR_USER:-$user}
settings=$(env | grep -E '^(LOSCAR_.*=.|COMPOSE_FILE=)' | sort | cksum)

# Lets the run wait for all workers, because a short script would otherwise end before the slowest had started.
count_workers() {
    [ -n "$(containers worker --all)" ] || fail "the service 'worker' needs a container"
    count=$(containers 'worker.*' --all | grep -c .)
    export LOSCAR_WORKERS=${LOSCAR_WORKERS:-$count}
    [ "$LOSCAR_WORKERS" -le "$count" ] ||
        fail "the run would wait for LOSCAR_WORKERS=$LOSCAR_WORKERS of $count workers. Add some with ARGS='--scale worker=N'"
}

start_run() {
    local images=
    [ -z "$has_server" ] || [ -n "$LOSCAR_SERVER_IMAGE" ] || images=server
    [ -z "$has_workers" ] || [ -n "$LOSCAR_WORKER_IMAGE" ] || images="$images worker"
    if [ -n "$images" ]; then
        echo "Building the images. The first build takes a few minutes."
        # shellcheck disable=SC2086
        LOSCAR_REVISION=$(git rev-parse HEAD 2>/dev/null || true) quietly compose -f deploy/compose.images.yaml build $images
    fi
    if [ -n "$has_server" ] && [ -n "$has_workers" ]; then
        quietly compose down --remove-orphans
    else # This machine may have both the server and a worker.
        quietly compose rm --stop --force
    fi
    # A task's workers on other machines keep their checkpoints under the run's name, so only the user can change it.
    if [ -n "$has_server" ] && [ -n "$has_workers$LOSCAR_COMMAND" ]; then
        quietly compose up --no-start "${arguments[@]}"
        [ -z "$has_workers" ] || count_workers
        quietly compose run --rm -T --no-deps --entrypoint python server /opt/loscar/bin/select_run.py "$LOSCAR_RUN_NAME"
        grep -E '^(Not resuming|Starting|Resuming) [^ ]*[.,]( |$)' <<<"$output"
        LOSCAR_RUN_NAME=$(sed -nE 's/^(Starting|Resuming) ([^ ]*)\.$/\2/p' <<<"$output")
        export LOSCAR_RUN_NAME
    fi
    run_dir=$state_dir/${LOSCAR_RUN_NAME:-loscar}
    rm -rf "$state_dir"/{failed,crashes} "$run_dir"/{files,done,environment,unseen,main-worker}
    [ -z "$has_server" ] || rm -f "$state_dir/join-url"
    quietly compose up --detach "${arguments[@]}"
    # The containers create this directory, because their user may be another one.
    until [ -d "$state_dir" ]; do poll; done
    echo "$settings" >"$state_dir/settings-${essential%.*}"
}

# Waits for a moment. If a container has failed, pauses the run and exits with that container's exit code.
poll() {
    sleep 1
    if [ ! -e "$state_dir/failed" ]; then
        # After the workers have ended, the server may need a minute to write the report of a large model.
        [ -z "$(containers "$essential")" ] && [ -z "$(find "$run_dir/done" -mmin -1 2>/dev/null)" ] || return 0
        ! is_finished || return 0
        echo "The containers have stopped before the end of the run. To continue it, repeat the command." >&2
        exit 143
    fi
    if [ -n "$LOSCAR_COMMAND" ] && is_finished; then
        echo "loscar: the run has finished, but another worker has failed. 'docker logs' shows why." >&2
        return 0
    fi
    local container= survivor= other
    for other in $(containers 'server|shard|worker.*'); do
        if docker exec "$other" test -e /tmp/failed 2>/dev/null; then
            container=${container:-$other} # The other workers have usually failed for the same reason.
        elif containers 'worker.*' | grep -x "$other" >/dev/null; then
            survivor=$other
        fi
    done
    container=${container:-$other}
    # Before the training has begun, the others would wait for the failed worker forever.
    if [[ -n $LOSCAR_COMMAND && -n $survivor ]] && has_training_begun &&
        containers 'worker.*' | grep -x "$container" >/dev/null; then
        [ -n "$has_reported_failure" ] || echo "loscar: $container has failed, and the other workers train on." >&2
        has_reported_failure=1
        return 0
    fi
    kill "$follower" 2>/dev/null && [ "$container" = "$followed" ] || docker logs --tail 20 "$container" >&2
    quietly compose stop
    echo "loscar: $container has failed, so all containers were stopped. Correct the cause and repeat the command." >&2
    exit "$(cat "$state_dir/failed")"
}

has_training_begun() { docker logs "$(containers server)" 2>&1 | grep -E '(started|resumed) training' >/dev/null; }

# The scripts of the other workers finish in their own time.
is_finished() {
    [ -z "$has_workers" ] || { [[ -n $LOSCAR_COMMAND || -z $(containers 'worker.*') ]] && [ -e "$run_dir/done" ]; } || return
    [ -z "$has_server" ] || { [ -e "$run_dir/summary.json" ] && [ -e "$run_dir/report.html" ]; }
}

previous=$(containers "$essential" --all | sed -n 1p)
if [ -n "$previous" ]; then
    run_name=$(setting_of "$previous" LOSCAR_RUN_NAME)
    run_dir=$(project_of "$previous")/.loscar/${run_name:-loscar}
    [ "$settings" != "$(cat "${run_dir%/*}/settings-${essential%.*}" 2>/dev/null)" ] || has_same_settings=1
fi
if [ -n "$has_same_settings" ] && [ -e "$run_dir/unseen" ] && is_finished; then
    echo "The run that you were following has finished. To start another one, repeat the command."
elif [ -z "$(containers "$essential")" ] || is_finished || [ -e "${run_dir%/*}/failed" ]; then
    start_run
elif [ -n "$has_same_settings" ]; then
    echo "Run ${run_dir##*/} is in progress. To start over, run 'make down' and set a new LOSCAR_RUN_NAME."
    [ "${#arguments[@]}" = 0 ] || LOSCAR_RUN_NAME=$run_name quietly compose up --detach --no-recreate "${arguments[@]}"
else
    fail "a run with other settings is in progress. Repeat its settings to scale or follow it, or pause it with 'make down'"
fi
rm -f "$run_dir/unseen"

if [ -n "$has_server" ] && ! is_finished; then
    until [ -e "$state_dir/join-url" ]; do poll; done
    address=$(docker port "$(containers server)" 8080 | sed -n 1p)
    echo "Dashboard: http://$address/#token=$(sed 's|.*/[^.]*\.||' "$state_dir/join-url")"
    [ -n "$has_workers" ] || echo "Copy $state_dir/join-url to deploy/join-url on each worker's machine."
fi
[ -z "$is_detached" ] || exit 0

# The main worker prints what `loscar launch` would. For a task, the server's log has the progress.
[[ -n $has_workers && (-n $LOSCAR_COMMAND || -z $has_server) ]] && service=worker || service=server
followed=$(containers $service --all | sed -n 1p)
trap 'kill "$follower" 2>/dev/null || true' EXIT
trap 'touch "$run_dir/unseen"
    echo; echo "The run continues. Repeat the command to follow it, or pause it with: make down"; exit 130' INT
! is_finished || docker logs --tail 30 "$followed"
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
