"""Measure the memory of each phase of a run with a large model, and the time to join and to finish.

Two workers join a server over separate links and train. A third worker joins later, and all three finish the run.

Memory is the peak of each phase in multiples of the model size, excluding file-backed pages, which the system can
reclaim. A worker's memory also excludes its model and gradients, but includes its replica of the global model. The
server's memory excludes its libraries. It writes a checkpoint every ten seconds.

The time to join is compared with a plain gRPC transfer of the model over the same link.

    python benchmarks/memory/large_model.py      124 million parameters; five minutes, 9 GB
    python benchmarks/memory/large_model.py --dtype bfloat16 --step 2 --name large_model_bfloat16
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import mmap
import os
import select
import subprocess
import sys
import tempfile
import threading
import time
from typing import Any

from benchmarks import _bare_transfer, _bench
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity

PHASES = ("start", "training", "a worker joins", "end")
PHASE_S, TENSORS = 15.0, 16
BARE = _bare_transfer.__file__


def memory(process: int | str) -> int:
    """Return the resident memory of a process in bytes, excluding file-backed pages."""
    with open(f"/proc/{process}/statm", "rb", buffering=0) as file:  # `status` would cost 10 % of a worker's time.
        _, resident, of_files, *_ = map(int, file.read(100).split())
    return mmap.PAGESIZE * (resident - of_files)


class PeakMemoryMonitor:
    """Tracks the peak `memory` of a process in a background thread.

    Args:
        process: Process ID, or "self".
        baseline: Bytes to subtract. The default is the current memory of the process.
    """

    def __init__(self, process: int | str, baseline: int | None = None) -> None:
        self._process, self._peak = process, 0
        self.baseline = memory(process) if baseline is None else baseline
        threading.Thread(target=self._poll, daemon=True).start()

    def _poll(self) -> None:
        with contextlib.suppress(OSError):  # The process has exited.
            while True:
                self._peak = max(self._peak, memory(self._process))
                time.sleep(0.02)

    def pop_peak(self) -> int:
        """Return the peak memory above the baseline since the last call, in bytes."""
        peak, self._peak = self._peak, 0
        return peak - self.baseline


def worker(address: str, parameters: int, dtype: str, step_s: float) -> None:
    """Train until the run finishes. Each line on standard input starts the next phase."""
    import torch
    from torch import nn

    import loscar
    from loscar import _join as joining  # noqa: F401  Import now, so that the libraries count as baseline memory.
    from loscar_core.system.memory import release_freed_memory

    torch.set_num_threads(1)
    tensor_size = parameters // TENSORS
    model = nn.ParameterList(
        nn.Parameter(0.02 * torch.randn(tensor_size, dtype=getattr(torch, dtype))) for _ in range(TENSORS)
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
    for p in model:
        p.grad = torch.full_like(p, 0.01)
    optimizer.step()
    release_freed_memory()  # Return the temporaries of model creation to the system.
    monitor, peaks, started = PeakMemoryMonitor("self"), [], time.monotonic()
    with loscar.join(address, model) as session:
        print(json.dumps(time.monotonic() - started), flush=True)
        while not session.finished:
            if select.select([sys.stdin], [], [], 0)[0] and sys.stdin.readline():
                peaks.append(monitor.pop_peak())
            optimizer.step()
            session.step()
            time.sleep(step_s)
    peaks.append(monitor.pop_peak())
    print(json.dumps([round(peak / (4 * parameters), 3) for peak in peaks]), flush=True)


class Processes(contextlib.ExitStack):
    """Child processes that are killed when the context exits."""

    def start(self, command: list[str]) -> Any:
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        process = self.enter_context(subprocess.Popen(command, text=True, bufsize=1, env=environment, **pipes))
        self.callback(process.kill)
        return process

    def link(self, to: str, spec: str) -> str:
        """Start an emulated link to the address `to`, and return the link's address."""
        self.last_link = self.start(_bench.loscar(["link", "--listen", "127.0.0.1:0", "--to", to, spec]))
        return str(self.last_link.stdout.readline().split("listening on ")[1].split(",")[0])


def bare_transfer(parameters: int, link: str) -> float:
    """Return the seconds of a plain gRPC transfer of the model over `link`."""
    with Processes() as processes:
        port = processes.start([sys.executable, BARE]).stdout.readline().strip()
        address = processes.link(f"127.0.0.1:{port}", link)
        size = str(4 * parameters)
        fetch = processes.start([sys.executable, BARE, "--from", address.rpartition(":")[2], "--bytes", size])
        return float(fetch.stdout.readline())


async def stop(address: str) -> None:
    """Stop the run in this process, because starting `loscar stop` would take seconds on busy cores."""
    client = AdminClient(address, ClientSecurity())
    try:
        await client.stop("the measurement is over")
    finally:
        await client.close()


def measure(parameters: int, link: str, options: list[str], training: list[str]) -> dict[str, Any]:
    """Measure one run. `options` are passed to the server, and `training` to the workers."""
    with tempfile.TemporaryDirectory() as directory, Processes() as processes:
        flags = ["server", "--listen", "127.0.0.1:0", "--json", "--log-level", "warning", "--min-workers", "2"]
        flags += ["--linger", "0s", "--checkpoint-dir", directory, "--checkpoint-every", "10s"]
        server = processes.start(_bench.loscar([*flags, *options]))
        address = json.loads(server.stdout.readline())["listening"]
        monitor, server_peaks, workers = PeakMemoryMonitor(server.pid), [], []

        def join() -> None:
            command = [sys.executable, __file__, "--worker", processes.link(address, link)]
            workers.append(processes.start([*command, "--params", str(parameters), *training]))

        def next_phase() -> None:
            server_peaks.append(monitor.pop_peak())
            for process in workers:
                process.stdin.write("\n")

        join()
        join()
        joined = [json.loads(process.stdout.readline()) for process in workers]
        next_phase()
        time.sleep(PHASE_S)
        next_phase()
        join()
        joined.append(json.loads(workers[-1].stdout.readline()))
        time.sleep(PHASE_S)
        next_phase()
        stopping = time.monotonic()
        asyncio.run(stop(address))
        peaks = [
            json.loads(process.stdout.readline()) for process in workers
        ]  # The server exits after the last worker.
        ended_s = time.monotonic() - stopping
        newcomer = peaks.pop()
    return {
        "joined_s": [round(s, 2) for s in joined],
        "ended_s": round(ended_s, 2),
        "worker": [max(each) for each in zip(*peaks, strict=True)],
        "newcomer": [None, None, *newcomer],
        "server": [round(peak / (4 * parameters), 3) for peak in (*server_peaks, monitor.pop_peak())],
    }


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--params", type=float, default=124e6)
    parser.add_argument("--link", default="rtt=20ms,rate=200mbit", help="as for loscar run (default %(default)s)")
    parser.add_argument("--dtype", default="float32", help="weight dtype; the model size is always counted in float32")
    parser.add_argument("--step", type=float, default=0.3, help="seconds between two steps (default 0.3)")
    parser.add_argument("--name", default="large_model", help="name of the result file (default %(default)s)")
    parser.add_argument("--worker", metavar="ADDRESS", help="internal: run as a worker of this server")
    arguments, options = parser.parse_known_args()
    parameters = int(arguments.params) // TENSORS * TENSORS
    if arguments.worker:
        worker(arguments.worker, parameters, arguments.dtype, arguments.step)
        return 0
    metrics = measure(parameters, arguments.link, options, ["--dtype", arguments.dtype, "--step", str(arguments.step)])
    bare_s = bare_transfer(parameters, arguments.link)
    headings = ("phase", "a worker, models", "late joiner", "the server")
    rows = [
        [phase, *("" if each is None else f"{each:.2f}" for each in row)]
        for phase, *row in zip(PHASES, metrics["worker"], metrics["newcomer"], metrics["server"], strict=True)
    ]
    result = {"params": parameters, "link": arguments.link, "dtype": arguments.dtype, "step_s": arguments.step}
    result |= {"options": options, **metrics, "bare_s": round(bare_s, 2)}
    text = f"plain transfer: {bare_s:.1f} s; shutdown: {metrics['ended_s']} s"
    return _bench.finish(arguments.name, arguments, result, headings, rows, text)


if __name__ == "__main__":
    sys.exit(main())
