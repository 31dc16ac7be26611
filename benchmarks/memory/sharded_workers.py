"""Measure what a worker of several ranks costs, with 101 million parameters and an eighth of them in each round.

All workers run under torchrun with gloo on the CPU, and train with Adam. Added memory is the peak resident memory of a
process, minus that of the same script without LOSCAR. The numbers of local and overlap steps are fixed, so that sharded
and unsharded workers take the same steps between two rounds. This needs Linux, 10 GB of memory and 15 minutes.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks import _bench

SCRIPT = Path(__file__).with_name("_sharded_script.py")
SERVER_OPTIONS = "--listen 127.0.0.1:0 --density 0.125 --local-steps 1 --overlap-steps 1 --round-timeout 5m --json"
VARIABLES = {"OMP_NUM_THREADS": "1", "MALLOC_MMAP_THRESHOLD_": str(1 << 20)}
"""Otherwise glibc keeps the buffers that FSDP2 frees, and a rank's peak varies by more than the model's size."""

NUM_STEPS_ALONE = 4
"""The peak memory of the script without LOSCAR is reached in its second step."""

Results = list[list[dict[str, Any]]]
"""For each worker, the result of each rank."""


def train(workers: Sequence[tuple[str, int]], num_steps: int, *, joins: bool) -> Results:
    """Train workers of the given kinds and numbers of ranks, in one run or each by itself."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        address, server = "", None
        if joins:
            options = ["server", *SERVER_OPTIONS.split(), "--min-workers", str(len(workers)), "--log-level", "warning"]
            server = subprocess.Popen(_bench.loscar(options), stdout=subprocess.PIPE, text=True, cwd=directory)
            stack.callback(server.wait)
            stack.callback(server.terminate)
            assert server.stdout is not None
            address = json.loads(server.stdout.readline())["listening"]

        launchers = []
        for seed, (kind, num_ranks) in enumerate(workers):
            torchrun = sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={num_ranks}"
            command = *torchrun, SCRIPT, kind, str(seed), str(num_steps), directory, address
            launchers.append(subprocess.Popen(command, env=os.environ | VARIABLES, cwd=directory))
            stack.callback(launchers[-1].terminate)

        server_peak = 0
        for launcher in launchers:
            while launcher.poll() is None:
                server_peak = max(server_peak, read_peak_bytes(server.pid)) if server else 0
                time.sleep(0.2)
            if launcher.returncode:
                sys.exit(f"a worker has failed with the status {launcher.returncode}")
        return [
            [
                json.loads(path.read_text()) | {"server_bytes": server_peak}
                for path in sorted(directory.glob(f"{seed}-*"))
            ]
            for seed in range(len(workers))
        ]


def read_peak_bytes(pid: int) -> int:
    match = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text(encoding="ascii"))
    return 1024 * int(match[1]) if match else 0  # A process that has exited has no memory.


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--steps", type=int, default=24, help="steps of each worker (default %(default)s)")
    arguments = parser.parse_args()

    [[plain_alone]] = train([("plain", 1)], NUM_STEPS_ALONE, joins=False)
    [sharded_alone] = train([("fsdp", 2)], NUM_STEPS_ALONE, joins=False)
    [plain], _ = train([("plain", 1)] * 2, arguments.steps, joins=True)
    sharded, _ = train([("fsdp", 2), ("fsdp", 3)], arguments.steps, joins=True)
    [[_, replica]] = train([("ddp", 2)], arguments.steps // 2, joins=True)

    plain_added = plain["peak_bytes"] - plain_alone["peak_bytes"]
    first, other = (own["peak_bytes"] - alone["peak_bytes"] for own, alone in zip(sharded, sharded_alone, strict=True))
    sizes = {
        "Memory added to an unsharded worker": plain_added,
        "Memory added to rank 0 of a sharded worker": first,
        "Memory added to its other rank": other,
        "Memory of the server": sharded[0]["server_bytes"],
        "Bytes among the ranks of a DDP worker per round": replica["bytes_per_round"],
        "Bytes among the two ranks of a sharded worker per round": sharded[1]["bytes_per_round"],
    }
    rows = [[label, f"{size / 1e6:.0f}", f"{size / plain['num_parameters']:.2f}"] for label, size in sizes.items()]
    result = {"plain": plain, "sharded": sharded, "loss_after_four_steps": plain_alone["loss"]}
    text = f"Final loss: {sharded[0]['loss']:.5f} on two and three ranks, {plain['loss']:.5f} without shards"
    return _bench.finish("sharded_workers", arguments, result, ["", "MB", "Bytes per parameter"], rows, text)


if __name__ == "__main__":
    sys.exit(main())
