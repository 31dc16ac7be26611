"""Measure time, memory and traffic in each phase of a run with a billion parameters.

A randomly initialized Llama of 1.1 billion bfloat16 parameters trains on two workers behind 100 Mbit/s links, with
LoRA or with all weights. Each step uses one short sequence and frees gradients during the backward pass. The phases
are:

    joining       the second worker joins and the run starts
    rounds        two minutes of training
    a newcomer    one worker is killed and a new one replaces it
    a cut link    a link stalls for longer than the worker timeout; timed from its return until the worker is active
    the server    the server is killed and restarted; timed until both workers are active
    the end       from the stop request until both workers have the final model
    fetch         the final model is downloaded from the server, without an emulated link

Memory is the peak of each phase in GB, excluding file-backed pages. It excludes the model and the training steps for
a worker, and the libraries for the server; for `loscar fetch` it is the total. Traffic counts all messages to and
from the server. At the end, both workers and the fetched file must have identical weights.

    python benchmarks/memory/billion.py --lora      ten minutes, 8 GB of memory
    python benchmarks/memory/billion.py             40 minutes, 24 GB of memory, 45 GB of disk
    python benchmarks/memory/billion.py --layers 2 --link rate=1gbit      a smaller model for a quick check
"""

from __future__ import annotations

import argparse
import asyncio
import json
import select
import signal
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from safetensors import safe_open

from benchmarks import _bench
from benchmarks.memory.large_model import (
    MAX_JOIN_RATIO,
    MAX_SERVER_MEMORY,
    MAX_WORKER_MEMORY,
    PeakMemoryMonitor,
    Processes,
    bare_transfer,
    memory,
    stop,
)
from loscar_core.errors import ConnectError
from loscar_core.server.status import RunStatus
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity

ROUNDS_S, CUT_S, TOKENS, LR = 120.0, 30.0, 16, 1e-4
MAX_LORA_MEMORY = 0.05
"""Maximum memory overhead of a LoRA worker, relative to the size of the base model."""
BARE_STEPS = 3
"""Steps before joining that measure the baseline memory. The first steps need 0.02 GB less than later ones."""
TRANSFER_DIVISOR = 16
"""The baseline transfer is timed with 1/16 of the model and extrapolated."""


def checksum(tensors: Iterable[Any]) -> int:
    """Return a checksum of the arrays that does not depend on their order."""
    return sum(zlib.crc32(array) for array in tensors)


def train(address: str, layers: int, lora: bool) -> None:
    """Run one worker. It prints its join time, and then its peak memory whenever it reads a line from standard
    input.
    """
    import torch
    from torch.nn.functional import linear
    from transformers import LlamaConfig, LlamaForCausalLM

    import loscar
    from loscar import _join  # noqa: F401  Import now, so that the libraries count as baseline memory.
    from loscar_proto.system.memory import tune_malloc_for_training

    torch.set_num_threads(1)
    torch.manual_seed(0)
    torch.set_default_dtype(torch.bfloat16)
    # On a CPU without bfloat16 instructions, these products would take thirty times as long.
    torch.nn.Linear.forward = lambda layer, x: linear(x.float(), layer.weight.float()).to(x.dtype)  # type: ignore
    shape = {"hidden_size": 2048, "intermediate_size": 5632, "num_attention_heads": 32, "num_key_value_heads": 4}
    model: Any = LlamaForCausalLM(LlamaConfig(vocab_size=32000, num_hidden_layers=layers, **shape))
    model.gradient_checkpointing_enable()  # Otherwise the backward pass keeps float32 copies of all weights.
    if lora:
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(r=8, target_modules=["q_proj", "v_proj"]))
    trained = [p for p in model.parameters() if p.requires_grad]
    sizes = {"parameters": sum(p.numel() for p in model.parameters()), "trained": sum(p.numel() for p in trained)}

    def apply_gradient(parameter: torch.Tensor) -> None:
        assert parameter.grad is not None
        with torch.no_grad():
            parameter.add_(parameter.grad, alpha=-LR)
        parameter.grad = None

    for parameter in trained:
        parameter.register_post_accumulate_grad_hook(apply_gradient)

    def step() -> None:
        tokens = torch.randint(32000, (1, TOKENS))
        model(input_ids=tokens, labels=tokens).loss.backward()

    tune_malloc_for_training()  # As in `loscar join`. Memory that a step has freed counts as baseline.
    step()
    monitor, started = PeakMemoryMonitor("self"), time.monotonic()
    for _ in range(BARE_STEPS):
        step()
    step_s = (time.monotonic() - started) / BARE_STEPS
    monitor.baseline += monitor.pop_peak()
    print(json.dumps({**sizes, "step_s": round(step_s, 1)}), flush=True)
    started = time.monotonic()
    with loscar.join(address, model) as session:
        print(json.dumps(time.monotonic() - started), flush=True)
        while not session.finished:
            if select.select([sys.stdin], [], [], 0)[0] and sys.stdin.readline():
                print(json.dumps(monitor.pop_peak()), flush=True)
            step()
            session.step()
        print(json.dumps("over"), flush=True)
    print(json.dumps(monitor.pop_peak()), flush=True)
    print(json.dumps(checksum(p.detach().float().numpy() for p in trained)), flush=True)


class Trial(Processes):
    """The processes of one trial, and their measurements."""

    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        super().__init__()
        self._options, self._directory = options, directory
        self.rows: list[list[str]] = []
        self.worker_info: dict[str, Any] = {}
        self.address = ""
        self.workers: list[Any] = []
        self.worker_peaks: list[int] = []  # Peak bytes in each phase.
        self.server_peaks: list[int] = []
        self.newcomer_s, self.same = 0.0, False
        self._libraries = 0  # Memory of a server without a model, in bytes.
        self.serve()

    def serve(self) -> None:
        """Start or restart the server."""
        flags = [
            "server",
            "--listen",
            self.address or "127.0.0.1:0",
            "--json",
            "--log-level",
            "info",
            "--min-workers",
            "2",
        ]
        flags += ["--checkpoint-dir", str(self._directory / "checkpoints"), "--resume", "--run-name", "billion"]
        self.server = self.start(_bench.loscar(flags))
        self._monitor, self._bytes = PeakMemoryMonitor(self.server.pid), 0  # Monitor it before it loads a checkpoint.
        self.address = json.loads(self.server.stdout.readline())["listening"]
        self._monitor.baseline = self._libraries = self._libraries or memory(self.server.pid)

    def join(self) -> None:
        """Start a worker."""
        command = [sys.executable, __file__, "--worker", self.link(self.address, self._options.link)]
        command += ["--layers", str(self._options.layers), *(["--lora"] if self._options.lora else [])]
        self.workers.append(self.start(command))
        self.worker_info = self.read_json(self.workers[-1])

    @staticmethod
    def read_json(worker: Any) -> Any:
        return json.loads(worker.stdout.readline())

    def status(self, predicate: Callable[[RunStatus], bool] = lambda _: True) -> RunStatus:
        """Poll the server until its status satisfies `predicate`, and return that status."""

        async def poll() -> RunStatus | None:
            client = AdminClient(self.address, ClientSecurity())
            try:
                return await client.status()
            except ConnectError:
                return None
            finally:
                await client.close()

        while (status := asyncio.run(poll())) is None or not predicate(status):
            if any(process.poll() for process in (self.server, *self.workers)):
                sys.exit("a process has died: check that there is enough memory")
            time.sleep(1)
        return status

    def wait_until_active(self) -> float:
        """Wait until both workers are active, and return the seconds waited."""
        began = time.monotonic()
        self.status(lambda status: sum(member.state == "active" for member in status.members) == 2)
        return time.monotonic() - began

    def phase(self, name: str, seconds: float, *, finished: bool = False) -> None:
        """Record the duration, peak memory and traffic of a phase that has just ended."""
        status = self.status()
        sent = status.bytes_in + status.bytes_out
        for worker in () if finished else self.workers:
            worker.stdin.write("\n")
        self.worker_peaks.append(max(map(self.read_json, self.workers)))
        self.add_row(name, seconds, self.worker_peaks[-1], sent - self._bytes)
        self._bytes = sent

    def add_row(self, name: str, seconds: float, worker_bytes: int, moved: int) -> None:
        self.server_peaks.append(self._monitor.pop_peak())
        self.rows.append(
            [name, f"{seconds:.0f}", *(f"{n / 1e9:z.2f}" for n in (worker_bytes, self.server_peaks[-1], moved))]
        )
        print(*self.rows[-1], self.worker_info, sep="  ", file=sys.stderr, flush=True)


def measure(options: argparse.Namespace, directory: Path) -> Trial:
    with Trial(options, directory) as trial:
        trial.join()
        trial.join()
        trial.phase("joining", min(map(trial.read_json, trial.workers)))
        time.sleep(ROUNDS_S)
        trial.phase("rounds", ROUNDS_S)

        trial.workers.pop().kill()
        trial.join()
        trial.newcomer_s = trial.read_json(trial.workers[-1])
        trial.wait_until_active()
        trial.phase("a newcomer", trial.newcomer_s)

        trial.last_link.send_signal(signal.SIGSTOP)
        time.sleep(CUT_S)
        trial.last_link.send_signal(signal.SIGCONT)
        trial.phase("a cut link", trial.wait_until_active())

        began = time.monotonic()
        trial.server.kill()
        trial.server.wait()
        trial.serve()
        trial.wait_until_active()
        trial.phase("the server", time.monotonic() - began)

        began = time.monotonic()
        asyncio.run(stop(trial.address))
        for worker in trial.workers:
            assert trial.read_json(worker) == "over"
        trial.phase("the end", time.monotonic() - began, finished=True)
        checksums = set(map(trial.read_json, trial.workers))

        model, began = directory / "model.safetensors", time.monotonic()
        fetch = trial.start(_bench.loscar(["fetch", trial.address, "--output", str(model)]))
        monitor = PeakMemoryMonitor(fetch.pid, 0)
        assert fetch.wait() == 0
        trial.add_row("fetch", time.monotonic() - began, monitor.pop_peak(), model.stat().st_size)
        with safe_open(model, framework="numpy") as file:
            trial.same = checksums == {checksum(map(file.get_tensor, file.keys()))}
        return trial


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--lora", action="store_true", help="train adapters only")
    parser.add_argument(
        "--layers", type=int, default=22, help="number of layers; 22 give 1.1 billion parameters (default 22)"
    )
    parser.add_argument("--link", default="rtt=20ms,rate=100mbit", help="link of each worker (default %(default)s)")
    parser.add_argument("--worker", metavar="ADDRESS", help="internal: run as a worker of this server")
    options = parser.parse_args()
    if options.worker:
        train(options.worker, options.layers, options.lora)
        return 0
    with tempfile.TemporaryDirectory() as directory:
        trial = measure(options, Path(directory))
    headings = ("phase", "seconds", "a worker, GB", "the server, GB", "traffic, GB")
    name = "billion_lora" if options.lora else "billion"
    targets = [_bench.Target("one model in the end", trial.same, "exactly", True)]
    if options.lora:
        base = 2 * trial.worker_info["parameters"]
        targets.append(_bench.Target("a worker, bases", max(trial.worker_peaks) / base, "at most", MAX_LORA_MEMORY))
    else:
        size = 4 * trial.worker_info["trained"]  # The model is averaged as float32.
        bare_s = TRANSFER_DIVISOR * bare_transfer(trial.worker_info["trained"] // TRANSFER_DIVISOR, options.link)
        targets += [
            _bench.Target("a worker, models", max(trial.worker_peaks) / size, "at most", MAX_WORKER_MEMORY),
            _bench.Target("the server, models", max(trial.server_peaks) / size, "at most", MAX_SERVER_MEMORY),
            _bench.Target("join", trial.newcomer_s / bare_s, "at most", MAX_JOIN_RATIO),
        ]
    return _bench.finish(name, options, {"link": options.link, **trial.worker_info}, headings, trial.rows, targets)


if __name__ == "__main__":
    sys.exit(main())
