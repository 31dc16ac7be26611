#!/bin/bash
# Entry point of both images. `server` and `join` take their options from the environment variables that
# docs/reference/environment.md lists, and further arguments override them. Any other command is passed to loscar.
set -eufo pipefail

role=${1:-}
case $role in
server | join) shift ;;
*) exec loscar "$@" ;;
esac

project=${LOSCAR_PROJECT_DIR:-}
state_dir=$project/.loscar
run_dir=$state_dir/${LOSCAR_RUN_NAME:-loscar}
tmp=${TMPDIR:-/tmp}
name=${LOSCAR_NAME:-$(loscar-name 2>/dev/null || hostname)}
options=()
command=()
child=
is_stopping=

fail() {
    echo "loscar: $*" >&2
    exit 3
}

# Adds an option unless its value is empty.
option() { [ -z "$2" ] || options+=("$1" "$2"); }

# Runs a program in the background, because a shell handles no signals while a program runs in the foreground.
run() {
    local status=0
    [ -z "$is_stopping" ] || exit 143
    "$@" &
    child=$!
    [ -z "$is_stopping" ] || kill -TERM "$child"
    while kill -0 "$child" 2>/dev/null; do wait "$child" || true; done
    wait "$child" || status=$?
    child=
    return "$status"
}

wait_for_file() {
    until [ -e "$1" ]; do run sleep 0.5; done
}

# Succeeds if a restart may help: after a lost server, a full disk or a crash, but not after three in a short time.
may_restart() {
    case $1 in
    1) [ "$role" = server ] || return 1 ;;
    14 | 18 | 19 | 21 | 13? | 14?) ;;
    *) return 1 ;;
    esac
    mkdir -p "$state_dir/crashes" && touch "$state_dir/crashes/$name.$(date +%s%N)" &&
        [ "$(find "$state_dir/crashes" -name "$name.*" -mmin -15 | wc -l)" -lt 3 ]
}

# A restart policy cannot tell a crash from a wrong setting, so a container idles instead of failing again and again.
on_exit() {
    local status=$?
    if [ -n "$is_stopping" ]; then
        # An orchestrator would take 0 as completion, and would not restart the worker after a reboot.
        [ "$status$role" != 0join ] || status=143
    elif [ "$status" = 0 ]; then
        [ -z "${LOSCAR_IDLE_WHEN_FINISHED:-}" ] || run sleep infinity || true
    elif [ -n "${LOSCAR_IDLE_WHEN_FAILED:-}" ] && ! may_restart "$status"; then
        echo "loscar: $name has failed with exit code $status. A restart would not help, so correct the cause above." >&2
        echo "$status" | tee "$tmp/failed" "$state_dir/failed" >/dev/null 2>&1 || true
        run sleep infinity || true
    fi
    exit "$status"
}

configure_splitting() {
    local main=${LOSCAR_MAIN_WORKER:-}
    if [[ $main == *[*?[]* ]]; then # Only that worker knows which name its engine has given it.
        wait_for_file "$run_dir/main-worker"
        main=$(<"$run_dir/main-worker")
    fi
    options+=(--split-work)
    option --main-worker "$main"
}

configure_server() {
    option --listen 0.0.0.0:50051
    option --density "${LOSCAR_DENSITY:-}"
    option --sync-interval "${LOSCAR_SYNC_INTERVAL:-}"
    option --seed "${LOSCAR_SEED:-}"
    option --linger "${LOSCAR_LINGER:-}"
    option --checkpoint-every "${LOSCAR_CHECKPOINT_EVERY:-}"
    option --min-workers "${LOSCAR_WORKERS:-}"
    option --shard "${LOSCAR_SHARD:-}"
    option --advertise "${LOSCAR_ADVERTISE:-}"
    options+=(--resume)
    # The server prints its join URL, which is a secret, and logs everything else to standard error.
    [ -z "${LOSCAR_ADVERTISE:-}" ] || exec >/dev/null
    if [ -n "${LOSCAR_COMMAND:-}" ]; then
        [[ $extra == *--no-split-work* ]] || configure_splitting
        extra=${extra//--no-split-work/}
    fi
    if [[ ${LOSCAR_SHARD:-0/1} != 0/* ]]; then
        # With the first shard's key, this one accepts the same token. The first shard ends the run and reports it.
        wait_for_file "$state_dir/join-url"
        cp "$state_dir/join-urls.pem" "$tmp"
        options+=(--credentials-dir "$tmp" --checkpoint-dir "$run_dir/checkpoints-${LOSCAR_SHARD%/*}")
        return
    fi
    # Only the demo has a default length.
    [[ -n ${LOSCAR_COMMAND:-}${LOSCAR_TASK:-} || $extra =~ --(duration|max-steps) ]] || : "${LOSCAR_ROUNDS:=200}"
    option --rounds "${LOSCAR_ROUNDS:-}"
    option --credentials-dir "${LOSCAR_ADVERTISE:+$state_dir}"
    options+=(--output "$run_dir" --checkpoint-dir "$run_dir/checkpoints" --dashboard http://0.0.0.0:8080)
}

# These settings become arguments of the script that --task abbreviates.
configure_task() {
    if [ -n "$project" ]; then
        option --task "${LOSCAR_TASK:-digits}"
        export LOSCAR_MODEL_DIR=$run_dir/models
    fi
    local model=${LOSCAR_MODEL_DIR:+$LOSCAR_MODEL_DIR/$name.safetensors}
    if [ -e "$model" ]; then # An engine may restart a container after the run, when its server is gone.
        echo "The run has finished, and $model is left unchanged. To train again, set LOSCAR_RUN_NAME or move that file."
        [ -z "$project" ] || ! is_main_worker || touch "$run_dir/done"
        exit 0
    fi
    option --save-model "$model"
    option --num-partitions "${LOSCAR_NUM_PARTITIONS:-}"
    option --partition "${LOSCAR_PARTITION:-}"
    option --seed "${LOSCAR_SEED:-}"
    option --device "${LOSCAR_DEVICE:-}"
}

configure_command() {
    for setting in LOSCAR_TASK LOSCAR_PARTITION LOSCAR_NUM_PARTITIONS; do
        [ -z "${!setting:-}" ] || fail "remove $setting, and put all of the script's arguments into LOSCAR_COMMAND"
    done
    # The shell's own message would repeat the command, which may contain a token.
    bash -n -c "$LOSCAR_COMMAND" 2>/dev/null || fail "LOSCAR_COMMAND is not a valid command line"
    if [[ $LOSCAR_COMMAND =~ [\;\&\|\<\>*$'\n']|^[A-Za-z0-9_]+= ]]; then
        command=(-- bash -o pipefail -c "$LOSCAR_COMMAND")
    else
        eval "command=(-- $LOSCAR_COMMAND)"
    fi
    case ${LOSCAR_DEVICE:-auto} in
    auto) ;;
    cpu) export CUDA_VISIBLE_DEVICES= ;;
    cuda) run python -c 'import torch; torch.cuda.init()' || fail "LOSCAR_DEVICE is cuda, but PyTorch finds no GPU" ;;
    *) fail "with LOSCAR_COMMAND, LOSCAR_DEVICE must be auto, cpu or cuda, got '$LOSCAR_DEVICE'" ;;
    esac
    option --save-model "$run_dir/model.safetensors"
    ! is_main_worker || export LOSCAR_STATE_DIR=$run_dir # There, `make up` sees whether the script has ended.
}

# shellcheck disable=SC2053  # The variable holds a pattern.
is_main_worker() { [[ $name == ${LOSCAR_MAIN_WORKER:-*} ]]; }

# Installs the project's requirements in `environment`, which extends the image's. Later runs reuse it.
install_requirements() {
    local requirements=requirements.txt packages digest
    if [ ! -f $requirements ]; then
        grep -qs '^\[project\]' pyproject.toml || return 0
        requirements=$tmp/requirements.txt
        python /opt/loscar/bin/requirements.py >"$requirements"
    fi
    packages=lib/$(ls /opt/loscar/lib)/site-packages
    digest=$({
        ls "/opt/loscar/$packages"
        find . -maxdepth 2 \( -path '*requirements*.txt' -o -name pyproject.toml \) -exec cat {} +
    } | sha256sum)
    environment=$HOME/environment-${digest:0:12}
    if [ ! -e "$environment/complete" ]; then
        echo "Installing the project's requirements."
        python -m venv --clear --without-pip "$environment"
        echo "import site; site.addsitedir('/opt/loscar/$packages')" >"$environment/$packages/image.pth"
        # Only the base image's interpreter has pip.
        TMPDIR=$HOME run "$(readlink -f /opt/loscar/bin/python)" -m pip --python "$environment/bin/python" install \
            --quiet --no-cache-dir --disable-pip-version-check --requirement "$requirements" \
            ${TORCH_INDEX_URL:+--extra-index-url "$TORCH_INDEX_URL"} || fail "the requirements cannot be installed"
        touch "$environment/complete"
    fi
}

# The main worker installs the requirements once for all workers, including those that start later.
activate_environment() {
    local environment=
    if is_main_worker; then
        install_requirements
        echo "$environment" >"$run_dir/environment.part"
        mv "$run_dir/environment.part" "$run_dir/environment"
    fi
    [ -f requirements.txt ] || [ -f pyproject.toml ] || return 0
    wait_for_file "$run_dir/environment"
    environment=$(<"$run_dir/environment")
    [ -n "$environment" ] || return 0
    export PATH=$environment/bin:$PATH PYTHON_EXEC=$environment/bin/python # The second is for torchrun.
    loscar=(python -P -m loscar_cli)
}

# Scripts expect a directory of their own. The main worker has the project's, and the others copy the files that it
# contained before that worker started.
enter_working_directory() {
    if is_main_worker; then
        find . -mindepth 1 \( -name .loscar -o -name .git -o -name .venv -o -name venv \) -prune -o -print0 \
            >"$run_dir/files.part"
        mv "$run_dir/files.part" "$run_dir/files"
    else
        wait_for_file "$run_dir/files"
        mkdir -p "$run_dir/copies/$name"
        { tar -c --null --no-recursion --ignore-failed-read -T "$run_dir/files" || [ $? = 1 ]; } |
            tar -x -C "$run_dir/copies/$name"
        cd "$run_dir/copies/$name"
    fi
}

# Sets LOSCAR_JOIN to the addresses that this worker connects to, which are those of its emulated links if it has any.
connect() {
    local link=${LOSCAR_OWN_LINK:-${LOSCAR_LINK:-}} servers=${LOSCAR_SERVERS:-} url=${LOSCAR_JOIN:-} port=50061 targets=
    [ -n "$link$servers" ] || return 0
    if [[ $url == @* ]]; then
        [ -z "$servers" ] || wait_for_file "${url#@}"
        url=$(grep -om1 "loscar://[^[:space:]'\"]*" "${url#@}") || fail "${LOSCAR_JOIN#@} contains no join URL"
    fi
    servers=${servers:-$url}
    [ -n "$servers" ] || fail "LOSCAR_LINK needs LOSCAR_JOIN or LOSCAR_SERVERS"
    for server in ${servers//;/ }; do
        [[ $server != loscar://* ]] || url=$server
        server=${server#loscar://}
        if [ -n "$link" ]; then
            rm -f "$tmp/link-$port"
            mkfifo "$tmp/link-$port"
            loscar link "$link" --listen "127.0.0.1:$port" --to "${server%%[,/]*}" >"$tmp/link-$port" &
            # The emulator prints one line once it is listening. If it exits instead, exit with its status.
            read -r _ <"$tmp/link-$port" || wait $!
            server=127.0.0.1:$((port++))
        fi
        [[ $url != loscar://* ]] || server=loscar://$server/${url##*/}
        targets+=${targets:+;}$server
    done
    export LOSCAR_JOIN=$targets
}

trap 'is_stopping=1; [ -z "$child" ] || kill -TERM "$child" 2>/dev/null || true' TERM INT
trap on_exit EXIT
loscar=(loscar)
extra="${LOSCAR_SECURITY:-} ${LOSCAR_ARGS:-}"
option --metrics "${LOSCAR_METRICS:-}"
option --run-name "${LOSCAR_RUN_NAME:-}"
if [ -n "$project" ]; then
    cd "$project"
    # Caches, such as that of Hugging Face, outlast the container. PyTorch needs a user name for its own.
    export HOME=$state_dir/home USER=loscar
    mkdir -p "$HOME" "$run_dir" || fail "user $(id -u) cannot write to LOSCAR_PROJECT: set LOSCAR_USER to its owner"
    echo '*' >"$state_dir/.gitignore"
elif [ -n "${LOSCAR_COMMAND:-}" ]; then
    fail "LOSCAR_COMMAND needs a project directory, which only the files for Compose and Kubernetes mount"
fi

if [ "$role" = server ]; then
    [ -z "$project" ] || configure_server
else
    option --name "$name"
    if [[ -n ${LOSCAR_COMMAND:-} && -n ${LOSCAR_MAIN_WORKER:-} ]] && is_main_worker; then
        echo "$name" >"$run_dir/main-worker.part"
        mv "$run_dir/main-worker.part" "$run_dir/main-worker"
    fi
    option --connect-timeout "${LOSCAR_CONNECT_TIMEOUT:-}"
    # PyTorch would start a thread for every core of the host, whatever the container's CPU limit is.
    threads=${LOSCAR_THREADS:-$(awk -v cpus="${LOSCAR_CPUS:-0}" 'BEGIN { if (cpus > 0) print int(cpus + 0.999) }')}
    [[ $threads =~ ^([1-9][0-9]*)?$ ]] || fail "LOSCAR_THREADS must be a positive integer, got '$threads'"
    [ -z "$threads" ] || export OMP_NUM_THREADS=$threads
    [ -z "${LOSCAR_AWAITS_UPLOAD:-}" ] || wait_for_file "$state_dir/uploaded"
    [ -z "$project" ] || activate_environment
    if [ -z "${LOSCAR_COMMAND:-}" ]; then
        configure_task
    elif [ -e "$run_dir/summary.json" ] && { [ -e "$run_dir/done" ] || ! is_main_worker; }; then
        echo "Run ${run_dir##*/} has finished. Set LOSCAR_RUN_NAME to start another one."
        exit 0
    else
        configure_command
        enter_working_directory
    fi
    connect
fi
# shellcheck disable=SC2086  # Word splitting is intended.
run "${loscar[@]}" "$role" "${options[@]}" $extra "$@" "${command[@]}" || {
    status=$?
    # A worker that was added too late to take part, or whose link was too slow, has not failed.
    [[ $status$role == 24join || ($status$role == 7join && -e $run_dir/summary.json) ]] && ! is_main_worker || exit "$status"
}
[ "${#command[@]}" = 0 ] || rm -rf "$run_dir/copies/$name"
if [[ $role == join && -n $project && -z $is_stopping ]] && is_main_worker; then
    touch "$run_dir/done"
fi
