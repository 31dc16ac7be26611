#!/bin/bash
# Runs LOSCAR on a Slurm cluster as a job array. Each element is a worker, and element 0 also starts the server.
# Elements may start in any order, and more can be added by submitting other indices, for example on another partition.
# A preempted worker resumes from its checkpoint under the same name. See docs/guides/clusters.md.
#
#   LOSCAR_DIR          directory shared by all nodes (default: loscar-run in the submission directory). It must
#                       contain the file `token` with mode 600, and receives checkpoints, models and the server log
#   LOSCAR_PROGRAM      the executable (default: loscar)
#   LOSCAR_SERVER       HOST:PORT of an existing server; if set, no element starts a server
#   LOSCAR_RUN_NAME     name of the run (default: the job name)
#   LOSCAR_TASK         a built-in task, or package.module:factory (default: digits)
#   LOSCAR_LISTEN       address of element 0's server (default: 0.0.0.0:0, a free port on all interfaces)
#   LOSCAR_SERVER_ARGS, LOSCAR_WORKER_ARGS   additional options, split at spaces; the last value of an option applies
#   LOSCAR_SERVER_SECURITY, LOSCAR_WORKER_SECURITY   TLS options; without them only the token protects the server,
#                       which is suitable only for a cluster's private network
#
# Signals to the batch shell: on USR1 (time limit is near) or TERM (preemption, scancel), the worker saves its
# checkpoint and leaves, and then the server pauses the run. USR1 also requeues the element. USR2 to element 0 (scancel
# --batch --signal=USR2 JOB_0) ends the run with its final round.
# Requires bash 4.4 or newer, and python3.
#
#SBATCH --job-name=loscar
#SBATCH --array=0-3
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=4
#SBATCH --mem=8G
#SBATCH --time=04:00:00
#SBATCH --signal=B:USR1@180
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=loscar-%A_%a.log
set -euo pipefail

program=${LOSCAR_PROGRAM:-loscar}
export LOSCAR_LOG_FORMAT=${LOSCAR_LOG_FORMAT:-text} # human-readable, like this script's own messages
run_dir=${LOSCAR_DIR:-${SLURM_SUBMIT_DIR:-$PWD}/loscar-run}
element=${SLURM_ARRAY_TASK_ID:?this is a script for a job array: sbatch --array=0-3}
job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}
run=${LOSCAR_RUN_NAME:-${SLURM_JOB_NAME:-loscar}}
name=worker-$element
server=           # PID of the server (element 0 only)
worker=           # PID of the worker while it runs
stop_signal=      # the signal that asked this element to stop
worker_signaled=  # set once the worker has been signaled; a second signal would abort its drain
server_signaled=  # set once the server has been signaled
worker_done=      # set once no further worker will be started
interrupted=      # set if a signal may have ended a `wait` early

log() { echo "$(date +%H:%M:%S) $name: $*" >&2; }

drain_worker() {
    if [ -n "$worker" ] && [ -z "$worker_signaled" ]; then
        worker_signaled=1
        kill -INT "$worker" || true
    fi
}

# Signal the server only once, because a second SIGINT would end the run.
pause_server() {
    if [ -n "$server" ] && [ -z "$server_signaled" ]; then
        server_signaled=1
        kill -INT "$server" 2>/dev/null || true
    fi
}

on_signal() {
    interrupted=1
    if [ "$1" = USR2 ]; then
        [ -z "$server" ] || { kill -INT "$server" && sleep 1 && kill -INT "$server"; } || true
    else
        stop_signal=$1
        drain_worker
        [ -z "$worker_done" ] || pause_server
    fi
}
for signal in USR1 USR2 TERM; do
    # shellcheck disable=SC2064  # expand $signal now
    trap "on_signal $signal" "$signal"
done

# Slurm ends a job by sending SIGTERM to all its processes. The children block that signal, so that this script can stop
# them in order with SIGINT: first the worker, then the server.
block_signals='import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2})
signal.signal(signal.SIGINT, signal.SIG_DFL)
os.execvp(sys.argv[1], sys.argv[1:])'

# Wait for a child process and return its exit status, even if signals interrupt the wait.
await() {
    local status
    while :; do
        interrupted=
        status=0
        wait "$1" || status=$?
        [ -n "$interrupted" ] || return "$status"
    done
}

pause() {
    sleep "$1" &
    await $! || true
}

# Start a server on this node, and write its address to the shared directory for the other elements.
start_server() {
    local scratch line port
    scratch=$(mktemp -d)
    mkfifo "$scratch/listening"
    # shellcheck disable=SC2086  # options are split on purpose
    python3 -c "$block_signals" "$program" server --listen "${LOSCAR_LISTEN:-0.0.0.0:0}" --run-name "$run" \
        --rounds 2000 --linger 2m --json --checkpoint-dir "$run_dir/checkpoints" --resume \
        --token-file "$run_dir/token" ${LOSCAR_SERVER_SECURITY---insecure} ${LOSCAR_SERVER_ARGS:-} \
        >"$scratch/listening" 2>>"$run_dir/server.log" &
    server=$!
    line=
    read -r line <"$scratch/listening" || true
    rm -r "$scratch"
    port=$(sed -n 's/.*"listening": "[^"]*:\([0-9]*\)".*/\1/p' <<<"$line")
    if [ -z "$port" ]; then
        status=0
        await "$server" || status=$?
        log "the server did not start (exit $status): see $run_dir/server.log"
        exit "$((status ? status : 1))"
    fi
    echo "${SLURMD_NODENAME:-$(hostname)}:$port" >"$run_dir/server.new"
    mv "$run_dir/server.new" "$run_dir/server"
    log "the server of run $run listens at $(cat "$run_dir/server")"
}

mkdir -p "$run_dir"/{checkpoints,states,models}
if [ -e "$run_dir/finished" ]; then
    log "the run in $run_dir has finished"
    exit 0
fi
if [ "$element" = 0 ] && [ -z "${LOSCAR_SERVER:-}" ]; then
    start_server
fi

# A preempted server restarts on another node, so a worker that loses its server reads the address again.
status=0
failures=0
while [ -z "$stop_signal" ]; do
    address=${LOSCAR_SERVER:-$(cat "$run_dir/server" 2>/dev/null || true)}
    if [ -z "$address" ]; then
        pause 2
        continue
    fi
    # shellcheck disable=SC2086
    python3 -c "$block_signals" "$program" join "$address" --run-name "$run" --name "$name" \
        --task "${LOSCAR_TASK:-digits}" --threads "${SLURM_CPUS_PER_TASK:-1}" --connect-timeout 1m --server-timeout 2m \
        --checkpoint "$run_dir/states/$name.state" --save-model "$run_dir/models/$name.safetensors" \
        --token-file "$run_dir/token" ${LOSCAR_WORKER_SECURITY---insecure} ${LOSCAR_WORKER_ARGS:-} &
    worker=$!
    [ -z "$stop_signal" ] || drain_worker # handle a signal that arrived before the worker started
    status=0
    await "$worker" || status=$?
    worker=
    case $status in
    4 | 19) # the server is unreachable, or the run has moved to another server
        if [ -e "$run_dir/finished" ]; then
            status=0
            break
        fi
        failures=$((failures + 1))
        [ "$failures" -lt 30 ] || break
        log "no server at $address: retrying"
        if [ -n "$server" ] && ! kill -0 "$server" 2>/dev/null; then
            start_server
        fi
        ;;
    130 | 143) # stopped before the run started
        [ -z "$stop_signal" ] || status=0
        break
        ;;
    *) break ;;
    esac
done
worker_done=1

if [ -n "$server" ]; then
    [ -z "$stop_signal" ] || pause_server
    server_status=0
    await "$server" || server_status=$?
    if [ "$server_status" = 0 ]; then
        touch "$run_dir/finished"
    elif [ -z "$stop_signal" ]; then
        log "the server exited with status $server_status: see $run_dir/server.log"
        [ "$status" != 0 ] || status=$server_status
    fi
fi
if [ "$stop_signal" = USR1 ] && [ ! -e "$run_dir/finished" ] && { [ "$status" = 0 ] || [ -n "$server" ]; }; then
    log "requeuing this element"
    scontrol requeue "${job}_$element"
fi
exit "$status"
