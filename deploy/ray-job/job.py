"""A Ray job that runs `loscar server` on this node, and `loscar join -- COMMAND` in one Ray task per worker.

    ray job submit --working-dir . -- python job.py --workers 4 --gpus 1 --output /data/model.safetensors \\
        --server-args="--duration 1h" -- python train.py

The workers connect with a join URL, so their connections are encrypted and authenticated. See docs/clusters.md.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import subprocess
import sys
import tempfile
import threading
from collections import deque
from pathlib import Path
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup, placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

WATCHDOG = """
exec 3<&0 </dev/null
(trap '' TERM; cat <&3; kill -TERM 0; sleep 10; kill -KILL 0) >/dev/null 2>&1 &
exec "$@" 3<&-
"""
"""Runs a command, and ends its whole process group once standard input closes. Ray kills only direct children."""


def start_loscar(arguments: list[str], join_url: str = "", **streams: Any) -> subprocess.Popen[str]:
    """Start a `loscar` command that ends, with its descendants, when its `stdin` is closed or this process dies."""
    # A token would disable the server's join URLs. The URL is in the environment, because command lines are public.
    environment = {**os.environ, "LOSCAR_TOKEN": "", "LOSCAR_JOIN": join_url, "LOSCAR_LOG_FORMAT": "text"}
    command = ["sh", "-c", WATCHDOG, "sh", sys.executable, "-m", "loscar_cli", *arguments]
    return subprocess.Popen(
        command, stdin=subprocess.PIPE, env=environment, start_new_session=True, text=True, errors="replace", **streams
    )


@ray.remote(max_retries=0)
def run_worker(arguments: list[str], join_url: str) -> str | None:
    """Run `loscar join`. Return its exit status and the end of its error output if it fails, and otherwise None."""
    last_lines: deque[str] = deque(maxlen=20)

    def copy_errors() -> None:
        for line in worker.stderr:
            sys.stderr.write(line)
            last_lines.append(line)

    with start_loscar(["join", *arguments], join_url, stderr=subprocess.PIPE) as worker:
        # A process that the script leaves behind keeps the pipe open until the watchdog ends it.
        copier = threading.Thread(target=copy_errors, daemon=True)
        copier.start()
        status = worker.wait()
        worker.stdin.close()
        copier.join(15)
    return f"exited with status {status}:\n{''.join(last_lines)}" if status else None


def reserve_resources(args: argparse.Namespace) -> PlacementGroup:
    """Reserve the resources of all workers at once, because the run starts only when all of them have joined."""
    bundle = {"CPU": args.cpus, "GPU": args.gpus}
    group = placement_group([bundle] * args.workers, strategy="SPREAD")
    if not group.wait(args.placement_timeout):
        free = ray.available_resources()
        sys.exit(
            f"no room for {args.workers} workers with {args.cpus:g} CPUs and {args.gpus:g} GPUs each within "
            f"{args.placement_timeout:g} s: the cluster has {free.get('CPU', 0):g} CPUs and {free.get('GPU', 0):g} "
            "GPUs free, and each worker must fit on one node"
        )
    return group


def has_started(join_url: str) -> bool:
    with start_loscar(["status", "--json"], join_url, stdout=subprocess.PIPE) as status:
        reply = status.stdout.read()
    return bool(reply) and json.loads(reply)["elapsed_s"] >= 0


def train(args: argparse.Namespace, group: PlacementGroup, server: subprocess.Popen[str], join_url: str) -> None:
    """Run the workers until all have exited. Exit with a message if the run cannot finish."""
    names = {}
    for index in range(args.workers):
        strategy = PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=index)
        task = run_worker.options(num_cpus=args.cpus, num_gpus=args.gpus, scheduling_strategy=strategy)
        name = f"worker-{index}"
        names[task.remote(["--name", name, *args.worker_args, "--", *args.command], join_url)] = name
    num_failed = 0
    while names:
        done, _ = ray.wait(list(names), timeout=1.0)
        if server.poll() is not None:
            sys.exit(f"the server exited with status {server.returncode}")
        for reference in done:
            name = names.pop(reference)
            try:
                failure = ray.get(reference)
            except ray.exceptions.RayError as error:
                failure = f"was lost: {error}"
            if failure is not None:
                num_failed += 1
                print(name, failure, file=sys.stderr)
                if num_failed == args.workers or not has_started(join_url):
                    sys.exit(f"the run cannot continue without {name}")
                print(f"the run continues without {name}", file=sys.stderr)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Train with LOSCAR on a Ray cluster.", allow_abbrev=False)
    parser.add_argument("command", nargs="+", metavar="-- COMMAND", help="training command of every worker")
    parser.add_argument("--workers", type=int, required=True, help="number of workers")
    parser.add_argument("--output", type=Path, required=True, help="safetensors file for the final model, on this node")
    parser.add_argument("--cpus", type=float, default=1.0, help="CPUs per worker (default: 1)")
    parser.add_argument("--gpus", type=float, default=0.0, help="GPUs per worker (default: 0)")
    parser.add_argument("--placement-timeout", type=float, default=60.0, help="seconds to wait for them (default: 60)")
    parser.add_argument("--server-args", type=shlex.split, default=[], help="further options of `loscar server`")
    parser.add_argument("--worker-args", type=shlex.split, default=[], help="further options of `loscar join`")
    args = parser.parse_args()
    if args.workers < 1:
        parser.error(f"--workers must be at least 1, got {args.workers}")
    if args.output.is_dir() or not os.access(args.output.parent, os.W_OK):
        parser.error(f"--output {args.output} cannot be written")
    return args


def main() -> None:
    args = parse_arguments()
    ray.init("auto")
    group = reserve_resources(args)
    host = ray.util.get_node_ip_address()
    with tempfile.TemporaryDirectory(prefix="loscar-") as credentials:
        options = ["--listen", f"{host}:0", "--advertise", host, "--credentials-dir", credentials, "--json"]
        # The server must outlast the scripts, which may evaluate their model for a long time after the run.
        options += ["--min-workers", str(args.workers), "--linger", "365d", *args.server_args]
        with start_loscar(["server", *options], stdout=subprocess.PIPE) as server:
            announcement = server.stdout.readline()
            if not announcement:
                sys.exit(f"the server did not start: it exited with status {server.wait()}")
            join_url = json.loads(announcement)["join"]
            print(f"to watch or stop the run, use @{credentials}/local-url on {host}", flush=True)
            train(args, group, server, join_url)
            with start_loscar(["fetch", "--output", str(args.output.resolve())], join_url) as fetch:
                sys.exit(fetch.wait())


if __name__ == "__main__":
    main()
