#!/bin/bash
# One run on a cluster with Slurm: a job array, each element a worker; element 0 starts the server beside its worker.
# docs/deploy.md describes it. Elements may start in any order, be added by a further submission with other indices
# (on another partition, say), be pre-empted, and come back: a worker as itself, with its saved state.
#
#   LOSCAR_DIR          a folder that all nodes share (default: loscar-run in the folder of submission). It holds the
#                       token, a file `token` with mode 600; checkpoints, states, models and logs of the server go there
#   LOSCAR_PROGRAM      the program (default: loscar)
#   LOSCAR_SERVER       HOST:PORT of a server that is there already: no element starts one
#   LOSCAR_RUN_NAME     name of the run (default: that of the job)
#   LOSCAR_TASK         a built-in task, or package.module:factory (default: digits)
#   LOSCAR_LISTEN       where element 0's server listens (default: 0.0.0.0:0, a free port of every interface)
#   LOSCAR_SERVER_ARGS, LOSCAR_WORKER_ARGS   further options, split at spaces; the last one of its kind counts
#   LOSCAR_SERVER_SECURITY, LOSCAR_WORKER_SECURITY   options of TLS; without them the server has the token alone, which
#                       is for a cluster's own network
#
# Signals to the batch shell: USR1 (the time limit is near) and TERM (pre-emption, scancel) make the worker leave with
# its state saved, and then pause the run of the server; USR1 puts the element back into the queue. USR2 to
# element 0 (scancel --batch --signal=USR2 JOB_0) ends the run with its final round.
# Needs bash 4.4 or newer, and python3.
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
export LOSCAR_LOG_FORMAT=${LOSCAR_LOG_FORMAT:-text} # for people, beside what this script says
folder=${LOSCAR_DIR:-${SLURM_SUBMIT_DIR:-$PWD}/loscar-run}
element=${SLURM_ARRAY_TASK_ID:?this is a script for a job array: sbatch --array=0-3}
job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}
run=${LOSCAR_RUN_NAME:-${SLURM_JOB_NAME:-loscar}}
name=worker-$element
server=  # its process, in element 0
worker=  # its process, while there is one
told=    # the signal that has asked to leave
passed=  # the worker knows: a second signal would cut it short
paused=  # the server knows
over=    # there will be no worker any more
heard=   # a signal has come, so that a `wait` may have ended early

say() { echo "$(date +%H:%M:%S) $name: $*" >&2; }

part() {
    if [ -n "$worker" ] && [ -z "$passed" ]; then
        passed=1
        kill -INT "$worker" || true
    fi
}

# Once: a second signal would end the run.
pause_server() {
    if [ -n "$server" ] && [ -z "$paused" ]; then
        paused=1
        kill -INT "$server" 2>/dev/null || true
    fi
}

on_signal() {
    heard=1
    if [ "$1" = USR2 ]; then
        [ -z "$server" ] || { kill -INT "$server" && sleep 1 && kill -INT "$server"; } || true
    else
        told=$1
        part
        [ -z "$over" ] || pause_server
    fi
}
for signal in USR1 USR2 TERM; do
    # shellcheck disable=SC2064  # the name, now
    trap "on_signal $signal" "$signal"
done

# When Slurm ends a job, it sends SIGTERM to all its processes. What these do is decided here: they hear SIGINT, the
# server last.
shielded='import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2})
signal.signal(signal.SIGINT, signal.SIG_DFL)
os.execvp(sys.argv[1], sys.argv[1:])'

# The exit status of a process of this shell, whatever signals come meanwhile.
await() {
    local status
    while :; do
        heard=
        status=0
        wait "$1" || status=$?
        [ -n "$heard" ] || return "$status"
    done
}

pause() {
    sleep "$1" &
    await $! || true
}

# Makes a server of this node, and writes its address to where the others look for it.
start_server() {
    local scratch line port
    scratch=$(mktemp -d)
    mkfifo "$scratch/listening"
    # shellcheck disable=SC2086  # options are split on purpose
    python3 -c "$shielded" "$program" server --listen "${LOSCAR_LISTEN:-0.0.0.0:0}" --run-name "$run" \
        --rounds 2000 --linger 2m --json --checkpoint-dir "$folder/checkpoints" --resume \
        --token-file "$folder/token" ${LOSCAR_SERVER_SECURITY---insecure} ${LOSCAR_SERVER_ARGS:-} \
        >"$scratch/listening" 2>>"$folder/server.log" &
    server=$!
    line=
    read -r line <"$scratch/listening" || true
    rm -r "$scratch"
    port=$(sed -n 's/.*"listening": "[^"]*:\([0-9]*\)".*/\1/p' <<<"$line")
    if [ -z "$port" ]; then
        status=0
        await "$server" || status=$?
        say "the server did not start (exit $status): see $folder/server.log"
        exit "$((status ? status : 1))"
    fi
    echo "${SLURMD_NODENAME:-$(hostname)}:$port" >"$folder/server.new"
    mv "$folder/server.new" "$folder/server"
    say "the server of run $run listens at $(cat "$folder/server")"
}

mkdir -p "$folder"/{checkpoints,states,models}
if [ -e "$folder/finished" ]; then
    say "the run in $folder is over"
    exit 0
fi
if [ "$element" = 0 ] && [ -z "${LOSCAR_SERVER:-}" ]; then
    start_server
fi

# A server that was pre-empted is somewhere else afterwards: a worker that has lost it looks again where it is.
status=0
failures=0
while [ -z "$told" ]; do
    address=${LOSCAR_SERVER:-$(cat "$folder/server" 2>/dev/null || true)}
    if [ -z "$address" ]; then
        pause 2
        continue
    fi
    # shellcheck disable=SC2086
    python3 -c "$shielded" "$program" worker --server "$address" --run-name "$run" --name "$name" \
        --task "${LOSCAR_TASK:-digits}" --threads "${SLURM_CPUS_PER_TASK:-1}" --connect-timeout 1m --server-timeout 2m \
        --checkpoint "$folder/states/$name.state" --save-model "$folder/models/$name.safetensors" \
        --token-file "$folder/token" ${LOSCAR_WORKER_SECURITY---insecure} ${LOSCAR_WORKER_ARGS:-} &
    worker=$!
    [ -z "$told" ] || part # a signal that came before this line has found no worker
    status=0
    await "$worker" || status=$?
    worker=
    case $status in
    4 | 19) # no server, or not any more
        if [ -e "$folder/finished" ]; then
            status=0
            break
        fi
        failures=$((failures + 1))
        [ "$failures" -lt 30 ] || break
        say "no server at $address: looking again"
        if [ -n "$server" ] && ! kill -0 "$server" 2>/dev/null; then
            start_server
        fi
        ;;
    130 | 143) # told to leave before the run started
        [ -z "$told" ] || status=0
        break
        ;;
    *) break ;;
    esac
done
over=1

if [ -n "$server" ]; then
    [ -z "$told" ] || pause_server
    ended=0
    await "$server" || ended=$?
    if [ "$ended" = 0 ]; then
        touch "$folder/finished"
    elif [ -z "$told" ]; then
        say "the server ended with $ended: see $folder/server.log"
        [ "$status" != 0 ] || status=$ended
    fi
fi
if [ "$told" = USR1 ] && [ ! -e "$folder/finished" ] && { [ "$status" = 0 ] || [ -n "$server" ]; }; then
    say "back into the queue"
    scontrol requeue "${job}_$element"
fi
exit "$status"
