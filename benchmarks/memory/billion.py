"""A billion parameters: what joining, rounds, a newcomer, a cut link, a killed server, the end and `fetch` cost.

A Llama of 1.1 billion parameters in bfloat16, with random weights, trains on two machines, each behind a link of 100
Mbit/s: once with LoRA, once with all weights. Each step takes one short sequence, and frees the gradients as it goes.
In both, the phases are

    joining       the second machine joins the first one, and the run begins
    rounds        two minutes of training
    a newcomer    one machine is killed, and another one takes its place
    a cut link    carries nothing for longer than a lease; from then until its machine takes part again
    the server    is killed and started again, until both machines are back
    the end       from the request to stop until both have the final model
    fetch         the final model, from the server, without a link

Memory, in GB and without pages of files, at most in each phase: what a worker takes beside its model and its steps, the
server beside its libraries, and `loscar fetch` in all. Bytes: of all messages, to and from the server. In the end both
machines and the file must have the same weights.

    python benchmarks/memory/billion.py --lora          ten minutes, 8 GB
    python benchmarks/memory/billion.py                 40 minutes, all memory of a machine of 24 GB, 45 GB of its disk
    python benchmarks/memory/billion.py --layers 2 --link rate=1gbit        a smaller one, to try it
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
from benchmarks.memory.large_model import JOIN, SERVER, WORKER, OwnMemory, Processes, bare_transfer, memory, stop
from loscar_core.errors import ConnectError
from loscar_core.server.status import RunStatus
from loscar_proto.rpc.admin_client import Client
from loscar_proto.rpc.auth import ClientSecurity

ROUNDS_S, CUT_S, TOKENS, RATE = 120.0, 30.0, 16, 1e-4
LORA = 0.05
"""Most memory of a worker with LoRA, in units of the base."""
BARE_STEPS = 3
"""Steps before joining that tell what steps take: by themselves the first ones need 0.02 GB less than later ones."""
SAMPLED = 16
"""The bare transfer is timed with this part of the model."""


def checksum(tensors: Iterable[Any]) -> int:
    """Of some arrays, in any order."""
    return sum(zlib.crc32(each) for each in tensors)


def train(address: str, layers: int, lora: bool) -> None:
    """One machine. It says when it has joined, and at each line that it is sent, what memory it has taken since."""
    import torch
    from torch.nn.functional import linear
    from transformers import LlamaConfig, LlamaForCausalLM

    import loscar
    from loscar import _join  # noqa: F401  its libraries do not count
    from loscar_proto.system.memory import tune_malloc_for_training

    torch.set_num_threads(1)
    torch.manual_seed(0)
    torch.set_default_dtype(torch.bfloat16)
    # A processor without instructions for bfloat16 takes thirty times as long for these products.
    torch.nn.Linear.forward = lambda layer, x: linear(x.float(), layer.weight.float()).to(x.dtype)  # type: ignore
    shape = {"hidden_size": 2048, "intermediate_size": 5632, "num_attention_heads": 32, "num_key_value_heads": 4}
    model: Any = LlamaForCausalLM(LlamaConfig(vocab_size=32000, num_hidden_layers=layers, **shape))
    model.gradient_checkpointing_enable()  # else the float32 copies of all weights wait for the gradients
    if lora:
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(r=8, target_modules=["q_proj", "v_proj"]))
    trained = [p for p in model.parameters() if p.requires_grad]
    sizes = {"parameters": sum(p.numel() for p in model.parameters()), "trained": sum(p.numel() for p in trained)}

    def take(parameter: torch.Tensor) -> None:
        assert parameter.grad is not None
        with torch.no_grad():
            parameter.add_(parameter.grad, alpha=-RATE)
        parameter.grad = None

    for parameter in trained:
        parameter.register_post_accumulate_grad_hook(take)

    def step() -> None:
        tokens = torch.randint(32000, (1, TOKENS))
        model(input_ids=tokens, labels=tokens).loss.backward()

    tune_malloc_for_training()  # as `loscar worker` does: what a step has freed counts as the steps' own
    step()
    own, started = OwnMemory("self"), time.monotonic()
    for _ in range(BARE_STEPS):
        step()
    step_s = (time.monotonic() - started) / BARE_STEPS
    own.bare += own.taken()
    print(json.dumps({**sizes, "step_s": round(step_s, 1)}), flush=True)
    started = time.monotonic()
    with loscar.join(address, model) as session:
        print(json.dumps(time.monotonic() - started), flush=True)
        while not session.finished:
            if select.select([sys.stdin], [], [], 0)[0] and sys.stdin.readline():
                print(json.dumps(own.taken()), flush=True)
            step()
            session.step()
        print(json.dumps("over"), flush=True)
    print(json.dumps(own.taken()), flush=True)
    print(json.dumps(checksum(p.detach().float().numpy() for p in trained)), flush=True)


class Trial(Processes):
    """The processes of the trial, and what is measured of them."""

    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        super().__init__()
        self._options, self._folder = options, folder
        self.rows: list[list[str]] = []
        self.said: dict[str, Any] = {}
        self.address = ""
        self.workers: list[Any] = []
        self.worker_most: list[int] = []  # bytes, by phase
        self.server_most: list[int] = []
        self.newcomer_s, self.same = 0.0, False
        self._libraries = 0  # bytes of a server without a model
        self.serve()

    def serve(self) -> None:
        """Start the server, or start it again."""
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
        flags += ["--checkpoint-dir", str(self._folder / "checkpoints"), "--resume", "--run-name", "billion"]
        self.server = self.start(_bench.loscar(flags))
        self._own, self._bytes = OwnMemory(self.server.pid), 0  # from before it reads its checkpoint
        self.address = json.loads(self.server.stdout.readline())["listening"]
        self._own.bare = self._libraries = self._libraries or memory(self.server.pid)

    def join(self) -> None:
        """Start a machine."""
        command = [sys.executable, __file__, "--worker", self.link(self.address, self._options.link)]
        command += ["--layers", str(self._options.layers), *(["--lora"] if self._options.lora else [])]
        self.workers.append(self.start(command))
        self.said = self.hear(self.workers[-1])

    @staticmethod
    def hear(worker: Any) -> Any:
        return json.loads(worker.stdout.readline())

    def status(self, wanted: Callable[[RunStatus], bool] = lambda _: True) -> RunStatus:
        """The server's, once it is as wanted."""

        async def look() -> RunStatus | None:
            client = Client(self.address, ClientSecurity())
            try:
                return await client.status()
            except ConnectError:
                return None
            finally:
                await client.close()

        while (found := asyncio.run(look())) is None or not wanted(found):
            if any(process.poll() for process in (self.server, *self.workers)):
                sys.exit("a process has died: is there memory enough?")
            time.sleep(1)
        return found

    def all_back(self) -> float:
        """Wait until both machines take part; returns how long that took."""
        began = time.monotonic()
        self.status(lambda found: sum(member.state == "active" for member in found.members) == 2)
        return time.monotonic() - began

    def phase(self, name: str, seconds: float, *, over: bool = False) -> None:
        """A phase is over: note its time, memory and bytes."""
        status = self.status()
        sent = status.bytes_in + status.bytes_out
        for worker in () if over else self.workers:
            worker.stdin.write("\n")
        self.worker_most.append(max(map(self.hear, self.workers)))
        self.note(name, seconds, self.worker_most[-1], sent - self._bytes)
        self._bytes = sent

    def note(self, name: str, seconds: float, taken: int, moved: int) -> None:
        self.server_most.append(self._own.taken())
        self.rows.append([name, f"{seconds:.0f}", *(f"{n / 1e9:z.2f}" for n in (taken, self.server_most[-1], moved))])
        print(*self.rows[-1], self.said, sep="  ", file=sys.stderr, flush=True)


def measure(options: argparse.Namespace, folder: Path) -> Trial:
    with Trial(options, folder) as trial:
        trial.join()
        trial.join()
        trial.phase("joining", min(map(trial.hear, trial.workers)))
        time.sleep(ROUNDS_S)
        trial.phase("rounds", ROUNDS_S)

        trial.workers.pop().kill()
        trial.join()
        trial.newcomer_s = trial.hear(trial.workers[-1])
        trial.all_back()
        trial.phase("a newcomer", trial.newcomer_s)

        trial.last_link.send_signal(signal.SIGSTOP)
        time.sleep(CUT_S)
        trial.last_link.send_signal(signal.SIGCONT)
        trial.phase("a cut link", trial.all_back())

        began = time.monotonic()
        trial.server.kill()
        trial.server.wait()
        trial.serve()
        trial.all_back()
        trial.phase("the server", time.monotonic() - began)

        began = time.monotonic()
        asyncio.run(stop(trial.address))
        for worker in trial.workers:
            assert trial.hear(worker) == "over"
        trial.phase("the end", time.monotonic() - began, over=True)
        checksums = set(map(trial.hear, trial.workers))

        model, began = folder / "model.safetensors", time.monotonic()
        fetch = trial.start(_bench.loscar(["fetch", "--server", trial.address, "--output", str(model)]))
        own = OwnMemory(fetch.pid, 0)
        assert fetch.wait() == 0
        trial.note("fetch", time.monotonic() - began, own.taken(), model.stat().st_size)
        with safe_open(model, framework="numpy") as file:
            trial.same = checksums == {checksum(map(file.get_tensor, file.keys()))}
        return trial


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--lora", action="store_true", help="train adapters only")
    parser.add_argument("--layers", type=int, default=22, help="22 make 1.1 billion parameters (default 22)")
    parser.add_argument("--link", default="rtt=20ms,rate=100mbit", help="of each machine (default %(default)s)")
    parser.add_argument("--worker", metavar="ADDRESS", help="be a machine of the run there")
    options = parser.parse_args()
    if options.worker:
        train(options.worker, options.layers, options.lora)
        return 0
    with tempfile.TemporaryDirectory() as folder:
        trial = measure(options, Path(folder))
    headings = ("phase", "seconds", "a worker, GB", "the server, GB", "moved, GB")
    name = "billion_lora" if options.lora else "billion"
    targets = [_bench.Target("one model in the end", trial.same, "exactly", True)]
    if options.lora:
        base = 2 * trial.said["parameters"]
        targets.append(_bench.Target("a worker, bases", max(trial.worker_most) / base, "at most", LORA))
    else:
        size = 4 * trial.said["trained"]  # it is averaged as float32
        bare_s = SAMPLED * bare_transfer(trial.said["trained"] // SAMPLED, options.link)
        targets += [
            _bench.Target("a worker, models", max(trial.worker_most) / size, "at most", WORKER),
            _bench.Target("the server, models", max(trial.server_most) / size, "at most", SERVER),
            _bench.Target("join", trial.newcomer_s / bare_s, "at most", JOIN),
        ]
    return _bench.finish(name, options, {"link": options.link, **trial.said}, headings, trial.rows, targets)


if __name__ == "__main__":
    sys.exit(main())
