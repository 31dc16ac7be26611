"""Fine-tune a pretrained language model on one machine, and on several machines with home internet connections.

Each machine is a network namespace behind an emulated link, and the last one runs at half speed. GPT-2 is fine-tuned
on the source code of the installed Python packages, first with LoRA and then with all weights. Steps are padded with
sleep, so that two cores suffice for four machines. All runs have the same duration, auto-tuned settings, and the
learning rate that is best for one machine. The fraction of steps that overran shows how busy this machine was.

    sudo python benchmarks/speedup/fine_tuning.py                   half an hour
    sudo python benchmarks/speedup/fine_tuning.py --kinds lora      keeps the recorded result of the other kind

Requires Linux and `loscar[huggingface]`. Training all weights needs 20 GB of memory.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

import loscar
from benchmarks import _bench
from benchmarks._charts import time_to_loss
from benchmarks._netns import Network
from benchmarks.speedup._gpt_worker import lr_at, next_token_loss, sample_windows, split
from benchmarks.speedup._systems import LOSCAR
from benchmarks.speedup.language_model import pretrained, write_text
from loscar_netem.link_spec import parse_links

KINDS = {
    "lora": {"what": "LoRA adapters", "lr": 4e-3, "step_s": 2.0, "seconds": 240},
    "all": {"what": "all weights", "lr": 5e-5, "step_s": 4.0, "seconds": 300},
}
"""Settings for each kind of fine-tuning."""
SLOWDOWN, PORT, TEST_WINDOWS, MARKS = 2, 41000, 32, 5
"""Slowdown of the last machine, server port, number of test windows, and number of evaluations."""
HEADINGS = ["trained", "machines", "total steps", "test loss", "s to baseline loss", "overrun steps, %"]


@dataclass(frozen=True, slots=True)
class WorkerSpec:
    """Configuration of a worker process.

    Attributes:
        server: HOST:PORT, or None to train alone.
        number: Index of the worker. Worker 0 saves the snapshots.
        kind: A key of `KINDS`.
        step_s: Minimum duration of a step.
        directory: Directory that contains the model and the text, and receives the snapshots.
        out: Prefix of the snapshot files.
    """

    server: str | None
    number: int
    kind: str
    step_s: float
    directory: str
    out: str


def new_model(directory: Path, kind: str) -> nn.Module:
    model = pretrained(str(directory / "model"))
    if kind == "lora":
        from peft import LoraConfig, get_peft_model

        torch.manual_seed(0)
        model = get_peft_model(model, LoraConfig(fan_in_fan_out=True))
    return model


def trainable(model: nn.Module) -> list[nn.Parameter]:
    return [p for p in model.parameters() if p.requires_grad]


def tokens(directory: Path) -> torch.Tensor:
    return torch.from_numpy(np.fromfile(directory / "text", np.uint16).astype(np.int32))


def train(spec: WorkerSpec) -> dict[str, Any]:
    """Train one worker, saving model snapshots at regular intervals and at the end."""
    torch.set_num_threads(1)
    directory, seconds = Path(spec.directory), float(KINDS[spec.kind]["seconds"])
    model, (text, _) = new_model(directory, spec.kind), split(tokens(directory))
    peak_lr = float(KINDS[spec.kind]["lr"])
    optimizer = torch.optim.AdamW(trainable(model), lr=peak_lr, fused=True)
    generator = torch.Generator().manual_seed(spec.number)
    session = None if spec.server is None else loscar.join(spec.server, model, insecure=True)
    times: list[float] = []

    def save_snapshot() -> None:
        if spec.number == 0:
            with session.global_model() if session else contextlib.nullcontext():
                np.save(
                    directory / f"{spec.out}-{len(times)}.npy", nn.utils.parameters_to_vector(trainable(model)).detach()
                )
            times.append(time.monotonic() - started)

    steps = late = 0
    started = time.monotonic()
    with session or contextlib.nullcontext():
        while session is None or not session.finished:
            now = time.monotonic()
            if session is None and now - started >= seconds:
                break
            if len(times) + 1 < MARKS and now - started >= (len(times) + 1) * seconds / MARKS:
                save_snapshot()
            optimizer.param_groups[0]["lr"] = lr_at(min(1.0, (now - started) / seconds), peak_lr)
            loss = next_token_loss(model, sample_windows(text, 1, generator))
            loss.backward()
            nn.utils.clip_grad_norm_(trainable(model), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            steps += 1
            remaining_s = now + spec.step_s - time.monotonic()
            late += remaining_s < 0
            time.sleep(max(0.0, remaining_s))
            if session is not None:
                session.step(loss=loss)
    save_snapshot()
    return {"times": times, "steps": steps, "late": late / steps}


def run_groups(network: Network, directory: Path, kind: str, group_sizes: Sequence[int]) -> Iterator[dict[str, Any]]:
    """Train groups of the given sizes concurrently, and yield each group's metrics and test losses."""
    with network.running(), contextlib.ExitStack() as processes:
        next_host, running = 1, []

        def start(host: int, *command: str) -> subprocess.Popen[str]:
            wrapped = network.command(host, [sys.executable, *command])
            process = subprocess.Popen(wrapped, text=True, stdout=subprocess.PIPE)
            processes.callback(process.wait)
            processes.callback(process.kill)
            return process

        for size in group_sizes:
            server = None
            if size > 1:
                server = f"{network.address(0)}:{PORT}"
                command = LOSCAR.format(listen=server, machines=size)
                ready = start(0, *command.split(), "--duration", f"{KINDS[kind]['seconds']}s").stdout
                assert ready is not None
                ready.readline()
            for number in range(size):
                step_s = float(KINDS[kind]["step_s"]) * (SLOWDOWN if number == size - 1 > 0 else 1)
                spec = WorkerSpec(server, number, kind, step_s, str(directory), f"{kind}-{size}")
                running.append((size, start(next_host, __file__, "--spec", json.dumps(asdict(spec)))))
                next_host += 1
        outputs = [(size, process.communicate()[0]) for size, process in running]
    for size in group_sizes:
        machines = [json.loads(text.splitlines()[-1]) for group_size, text in outputs if group_size == size]
        curve = list(zip(machines[0].pop("times"), losses(directory, kind, f"{kind}-{size}"), strict=True))
        print(f"{kind}, {size} machines: {curve[-1][1]:.3f}", file=sys.stderr, flush=True)
        yield {"kind": kind, "team": size, "curve": curve, "machines": machines}


def losses(directory: Path, kind: str, out: str) -> Iterator[float]:
    """Yield the test loss of each saved snapshot."""
    model, (_, text) = new_model(directory, kind), split(tokens(directory))
    windows = sample_windows(text, TEST_WINDOWS, torch.Generator().manual_seed(0))
    for number in range(MARKS):
        path = directory / f"{out}-{number}.npy"
        if path.exists():
            nn.utils.vector_to_parameters(torch.from_numpy(np.load(path)), trainable(model))
            path.unlink()
            with torch.no_grad():
                yield next_token_loss(model, windows).item()


def table_rows(runs: Sequence[dict[str, Any]]) -> list[list[str]]:
    rows = []
    for run in runs:
        alone = next(each["curve"][-1][1] for each in runs if each["kind"] == run["kind"] and each["team"] == 1)
        reached, late = time_to_loss(run["curve"], alone), max(machine["late"] for machine in run["machines"])
        rows.append(
            [
                KINDS[run["kind"]]["what"],
                str(run["team"]),
                str(sum(machine["steps"] for machine in run["machines"])),
                f"{run['curve'][-1][1]:.3f}",
                "never" if reached is None else f"{reached:.0f} of {run['curve'][-1][0]:.0f}",
                f"{100 * late:.0f}",
            ]
        )
    return rows


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--from", dest="pretrained", default="openai-community/gpt2", help="default %(default)s")
    parser.add_argument("--link", default="rtt=50ms,rate=20mbit", help="link of each machine (default %(default)s)")
    parser.add_argument("--kinds", default=",".join(KINDS), help="default %(default)s")
    parser.add_argument("--spec", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.spec:
        print(json.dumps(train(WorkerSpec(**json.loads(options.spec)))), flush=True)
        return 0
    settings = {"pretrained": options.pretrained, "link": options.link, "kinds": KINDS}
    path = options.output or _bench.RESULTS / "fine_tuning.json"
    status = 0
    with tempfile.TemporaryDirectory(prefix="loscar-fine-tuning-") as scratch:
        directory = Path(scratch)
        write_text(directory, argparse.Namespace(pretrained=options.pretrained, megabytes=4))
        pretrained(options.pretrained).save_pretrained(directory / "model")  # The emulated hosts have no internet.
        for kind in options.kinds.split(","):
            for group_sizes in ((1, 2), (4,)):
                runs = list(
                    run_groups(Network(parse_links(options.link, sum(group_sizes))), directory, kind, group_sizes)
                )
                recorded = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
                others = recorded["runs"] if recorded.get("settings") == settings else []
                runs += [run for run in others if run["kind"] != kind or run["team"] not in group_sizes]
                status = record(runs, settings, options)
    return status


def record(runs: list[dict[str, Any]], settings: dict[str, Any], options: argparse.Namespace) -> int:
    """Write and print the results so far, and return the exit status."""
    runs.sort(key=lambda run: (list(KINDS).index(run["kind"]), run["team"]))
    ends = {(run["kind"], run["team"]): run["curve"][-1][1] for run in runs}
    met = all(loss < ends[kind, 1] for (kind, size), loss in ends.items() if size > 1)
    target = _bench.Target("several machines are better than one", met, "exactly", True)
    result = {"settings": settings, "runs": runs}
    return _bench.finish("fine_tuning", options, result, HEADINGS, table_rows(runs), [target])


if __name__ == "__main__":
    sys.exit(main())
