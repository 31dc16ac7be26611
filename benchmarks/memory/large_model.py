"""What a run of a large model costs: memory in each phase, and the time to join and to end.

Two workers join a server, each over a link of its own, train, are joined by a third one, and end the run together.

Memory: the most in each phase, in units of the model, without pages of files, such as libraries, which the system can
take back. A worker's is what it takes beside the model and its gradients (target: at most 1.25 models, one of them the
anchor); the server's is what it takes beside its libraries (at most 1.1 models, and 1.25 while somebody joins). The
server writes a checkpoint every ten seconds.

Time: a join against a bare gRPC transfer of the model's bytes over such a link (at most 1.1 times); and
the end, from the request to stop until all sessions are closed (at most 3 s, with the default size and link).

    python benchmarks/memory/large_model.py                     124 million parameters: five minutes, 9 GB
    python benchmarks/memory/large_model.py --link rtt=20ms,rate=100mbit --name large_model_100mbit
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
from loscar_proto.rpc.admin_client import Client
from loscar_proto.rpc.auth import ClientSecurity

WORKER, SERVER, SERVER_JOINING, JOIN = 1.25, 1.1, 1.25, 1.1
END_S = 3.0
PHASES = ("start", "training", "a worker joins", "end")
PHASE_S, TENSORS = 15.0, 16
BARE = _bare_transfer.__file__


def memory(process: int | str) -> int:
    """Bytes of a process's memory, without pages of files, which the system can take back."""
    with open(f"/proc/{process}/statm", "rb", buffering=0) as file:  # `status` would cost a tenth of a worker's time
        _, resident, of_files, *_ = map(int, file.read(100).split())
    return mmap.PAGESIZE * (resident - of_files)


class OwnMemory:
    """The most `memory` of a process.

    Args:
        bare: bytes that do not count; by default those that it has now.
    """

    def __init__(self, process: int | str, bare: int | None = None) -> None:
        self._process, self._most = process, 0
        self.bare = memory(process) if bare is None else bare
        threading.Thread(target=self._look, daemon=True).start()

    def _look(self) -> None:
        with contextlib.suppress(OSError):  # the process has ended
            while True:
                self._most = max(self._most, memory(self._process))
                time.sleep(0.02)

    def taken(self) -> int:
        """Bytes beyond the bare ones; the most since the last call."""
        most, self._most = self._most, 0
        return most - self.bare


def worker(address: str, parameters: int, dtype: str, step_s: float) -> None:
    """Train until the run is over; each line that arrives begins the next phase."""
    import torch
    from torch import nn

    import loscar
    from loscar import _join as joining  # noqa: F401  its libraries do not count
    from loscar_proto.system.memory import release_freed_memory

    torch.set_num_threads(1)
    each = parameters // TENSORS
    model = nn.ParameterList(
        nn.Parameter(0.02 * torch.randn(each, dtype=getattr(torch, dtype))) for _ in range(TENSORS)
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
    for p in model:
        p.grad = torch.full_like(p, 0.01)
    optimizer.step()
    release_freed_memory()  # what making the model has left
    own, found, started = OwnMemory("self"), [], time.monotonic()
    with loscar.join(address, model) as session:
        print(json.dumps(time.monotonic() - started), flush=True)
        while not session.finished:
            if select.select([sys.stdin], [], [], 0)[0] and sys.stdin.readline():
                found.append(own.taken())
            optimizer.step()
            session.step()
            time.sleep(step_s)
    found.append(own.taken())
    print(json.dumps([round(most / (4 * parameters), 3) for most in found]), flush=True)


class Processes(contextlib.ExitStack):
    """The processes of a measurement, which end with it."""

    def start(self, command: list[str]) -> Any:
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        process = self.enter_context(subprocess.Popen(command, text=True, bufsize=1, env=environment, **pipes))
        self.callback(process.kill)
        return process

    def link(self, to: str, spec: str) -> str:
        """The address of a new link."""
        self.last_link = self.start(_bench.loscar(["link", "--listen", "127.0.0.1:0", "--to", to, spec]))
        return str(self.last_link.stdout.readline().split("listening on ")[1].split(",")[0])


def bare_transfer(parameters: int, link: str) -> float:
    """Seconds of a bare transfer of the model over such a link."""
    with Processes() as processes:
        port = processes.start([sys.executable, BARE]).stdout.readline().strip()
        address = processes.link(f"127.0.0.1:{port}", link)
        size = str(4 * parameters)
        fetch = processes.start([sys.executable, BARE, "--from", address.rpartition(":")[2], "--bytes", size])
        return float(fetch.stdout.readline())


async def stop(address: str) -> None:
    """As `loscar stop`, whose own start would take seconds on busy cores."""
    client = Client(address, ClientSecurity())
    try:
        await client.stop("the measurement is over")
    finally:
        await client.close()


def measure(parameters: int, link: str, options: list[str], training: list[str]) -> dict[str, Any]:
    """The figures of one run, with these options of the server and of the workers."""
    with tempfile.TemporaryDirectory() as folder, Processes() as processes:
        flags = ["server", "--listen", "127.0.0.1:0", "--json", "--log-level", "warning", "--min-workers", "2"]
        flags += ["--linger", "0s", "--checkpoint-dir", folder, "--checkpoint-every", "10s"]
        server = processes.start(_bench.loscar([*flags, *options]))
        address = json.loads(server.stdout.readline())["listening"]
        own, server_most, workers = OwnMemory(server.pid), [], []

        def join() -> None:
            command = [sys.executable, __file__, "--worker", processes.link(address, link)]
            workers.append(processes.start([*command, "--params", str(parameters), *training]))

        def next_phase() -> None:
            server_most.append(own.taken())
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
        found = [json.loads(process.stdout.readline()) for process in workers]  # the server ends after the last one
        ended_s = time.monotonic() - stopping
        newcomer = found.pop()
    return {
        "joined_s": [round(s, 2) for s in joined],
        "ended_s": round(ended_s, 2),
        "worker": [max(each) for each in zip(*found, strict=True)],
        "newcomer": [None, None, *newcomer],
        "server": [round(most / (4 * parameters), 3) for most in (*server_most, own.taken())],
    }


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--params", type=float, default=124e6)
    parser.add_argument("--link", default="rtt=20ms,rate=200mbit", help="as for loscar run (default %(default)s)")
    parser.add_argument("--dtype", default="float32", help="of the weights; a model counts as float32 all the same")
    parser.add_argument("--step", type=float, default=0.3, help="seconds between two steps (default 0.3)")
    parser.add_argument("--name", default="large_model", help="of the result (default %(default)s)")
    parser.add_argument("--worker", metavar="ADDRESS", help="be a worker of the run there")
    arguments, options = parser.parse_known_args()
    parameters = int(arguments.params) // TENSORS * TENSORS
    if arguments.worker:
        worker(arguments.worker, parameters, arguments.dtype, arguments.step)
        return 0
    found = measure(parameters, arguments.link, options, ["--dtype", arguments.dtype, "--step", str(arguments.step)])
    bare_s = bare_transfer(parameters, arguments.link)
    headings = ("phase", "a worker, models", "a newcomer", "the server")
    rows = [
        [phase, *("" if each is None else f"{each:.2f}" for each in row)]
        for phase, *row in zip(PHASES, found["worker"], found["newcomer"], found["server"], strict=True)
    ]
    workers = max(*found["worker"], *found["newcomer"][2:])
    _, training, joining, end = found["server"]
    targets = [
        _bench.Target("a worker, models", workers, "at most", WORKER),
        _bench.Target("the server, models", max(training, end), "at most", SERVER),
        _bench.Target("the server, while a worker joins", joining, "at most", SERVER_JOINING),
        _bench.Target("join", round(found["joined_s"][-1] / bare_s, 2), "at most", JOIN),
    ]
    if all(getattr(arguments, name) == parser.get_default(name) for name in ("params", "link")):
        targets.append(_bench.Target("the end, seconds", found["ended_s"], "at most", END_S))
    result = {"params": parameters, "link": arguments.link, "dtype": arguments.dtype, "step_s": arguments.step}
    result |= {"options": options, **found, "bare_s": round(bare_s, 2)}
    text = f"a bare transfer: {bare_s:.1f} s; the end: {found['ended_s']} s"
    return _bench.finish(arguments.name, arguments, result, headings, rows, targets, text)


if __name__ == "__main__":
    sys.exit(main())
