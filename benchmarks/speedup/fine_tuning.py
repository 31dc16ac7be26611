"""A pretrained language model learns from real text: on one machine, and on several behind home lines.

Each machine is a host of its own whose link carries whatever is sent, and the last one is half as fast as the others.
GPT-2 is fine-tuned with LoRA adapters, and then with all weights. Steps are stretched by sleeping, so that two cores
suffice for four machines. The text is the code of the Python packages on this machine. All ways have the same learning
rate, the best for one machine, and take the same time, with the server's own choice of all settings. The share of steps
that took too long says how busy this machine was.

    sudo python benchmarks/speedup/fine_tuning.py                       half an hour
    sudo python benchmarks/speedup/fine_tuning.py --kinds lora          the other kind's recorded result is kept

It needs Linux, `loscar[huggingface]`, and 20 GB of memory for all weights.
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
from benchmarks._netns import Network
from benchmarks.speedup._gpt_worker import loss_of, rate_at, split, windows_of
from benchmarks.speedup._systems import LOSCAR
from benchmarks.speedup.language_model import pretrained, write_text
from benchmarks.speedup.loss_gain import reached_s
from loscar_lab.report import plots
from loscar_netem.link_spec import parse_links

KINDS = {
    "lora": {"what": "LoRA adapters", "lr": 4e-3, "step_s": 2.0, "seconds": 240},
    "all": {"what": "all weights", "lr": 5e-5, "step_s": 4.0, "seconds": 300},
}
"""What is trained."""
SLOW, PORT, TESTED, MARKS = 2, 41000, 32, 5
"""The last machine's slowness; the server's port; pieces of the text to test with; times at which that is done."""
PICTURE = _bench.PICTURES / "fine-tuning.png"
HEADINGS = ["trained", "machines", "steps, together", "test loss", "s to one machine's", "steps that took too long, %"]


@dataclass(frozen=True, slots=True)
class Lane:
    """What a machine is told.

    Attributes:
        server: HOST:PORT; None to train alone.
        number: of the machine; 0 keeps the models.
        kind: a key of `KINDS`.
        step_s: duration of a step, unless computing it takes longer.
        folder: has the model and the text, and gets the models.
        out: name of the files for them.
    """

    server: str | None
    number: int
    kind: str
    step_s: float
    folder: str
    out: str


def new_model(folder: Path, kind: str) -> nn.Module:
    model = pretrained(str(folder / "model"))
    if kind == "lora":
        from peft import LoraConfig, get_peft_model

        torch.manual_seed(0)
        model = get_peft_model(model, LoraConfig(fan_in_fan_out=True))
    return model


def trained(model: nn.Module) -> list[nn.Parameter]:
    return [p for p in model.parameters() if p.requires_grad]


def tokens(folder: Path) -> torch.Tensor:
    return torch.from_numpy(np.fromfile(folder / "text", np.uint16).astype(np.int32))


def train(lane: Lane) -> dict[str, Any]:
    """One machine's training. Models are kept at the marks, and at the end."""
    torch.set_num_threads(1)
    folder, seconds = Path(lane.folder), float(KINDS[lane.kind]["seconds"])
    model, (text, _) = new_model(folder, lane.kind), split(tokens(folder))
    highest = float(KINDS[lane.kind]["lr"])
    optimizer = torch.optim.AdamW(trained(model), lr=highest, fused=True)
    draw = torch.Generator().manual_seed(lane.number)
    session = None if lane.server is None else loscar.join(lane.server, model, insecure=True)
    times: list[float] = []

    def keep() -> None:
        if lane.number == 0:
            with session.global_model() if session else contextlib.nullcontext():
                np.save(folder / f"{lane.out}-{len(times)}.npy", nn.utils.parameters_to_vector(trained(model)).detach())
            times.append(time.monotonic() - started)

    steps = late = 0
    started = time.monotonic()
    with session or contextlib.nullcontext():
        while session is None or not session.finished:
            now = time.monotonic()
            if session is None and now - started >= seconds:
                break
            if len(times) + 1 < MARKS and now - started >= (len(times) + 1) * seconds / MARKS:
                keep()
            optimizer.param_groups[0]["lr"] = rate_at(min(1.0, (now - started) / seconds), highest)
            loss = loss_of(model, windows_of(text, 1, draw))
            loss.backward()
            nn.utils.clip_grad_norm_(trained(model), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            steps += 1
            left_s = now + lane.step_s - time.monotonic()
            late += left_s < 0
            time.sleep(max(0.0, left_s))
            if session is not None:
                session.step(loss=loss)
    keep()
    return {"times": times, "steps": steps, "late": late / steps}


def heat(network: Network, folder: Path, kind: str, teams: Sequence[int]) -> Iterator[dict[str, Any]]:
    """Teams of so many machines train at the same time. Yields their figures and test losses."""
    with network.running(), contextlib.ExitStack() as processes:
        free, running = 1, []

        def start(host: int, *command: str) -> subprocess.Popen[str]:
            whole = network.command(host, [sys.executable, *command])
            process = subprocess.Popen(whole, text=True, stdout=subprocess.PIPE)
            processes.callback(process.wait)
            processes.callback(process.kill)
            return process

        for team in teams:
            server = None
            if team > 1:
                server = f"{network.address(0)}:{PORT}"
                command = LOSCAR.format(listen=server, machines=team)
                ready = start(0, *command.split(), "--duration", f"{KINDS[kind]['seconds']}s").stdout
                assert ready is not None
                ready.readline()
            for number in range(team):
                step_s = float(KINDS[kind]["step_s"]) * (SLOW if number == team - 1 > 0 else 1)
                lane = Lane(server, number, kind, step_s, str(folder), f"{kind}-{team}")
                running.append((team, start(free, __file__, "--lane", json.dumps(asdict(lane)))))
                free += 1
        said = [(team, process.communicate()[0]) for team, process in running]
    for team in teams:
        machines = [json.loads(text.splitlines()[-1]) for of, text in said if of == team]
        curve = list(zip(machines[0].pop("times"), losses(folder, kind, f"{kind}-{team}"), strict=True))
        print(f"{kind}, {team} machines: {curve[-1][1]:.3f}", file=sys.stderr, flush=True)
        yield {"kind": kind, "team": team, "curve": curve, "machines": machines}


def losses(folder: Path, kind: str, out: str) -> Iterator[float]:
    """Test losses of the models that were kept."""
    model, (_, text) = new_model(folder, kind), split(tokens(folder))
    windows = windows_of(text, TESTED, torch.Generator().manual_seed(0))
    for number in range(MARKS):
        path = folder / f"{out}-{number}.npy"
        if path.exists():
            nn.utils.vector_to_parameters(torch.from_numpy(np.load(path)), trained(model))
            path.unlink()
            with torch.no_grad():
                yield loss_of(model, windows).item()


def rows_of(runs: Sequence[dict[str, Any]]) -> list[list[str]]:
    rows = []
    for run in runs:
        alone = next(each["curve"][-1][1] for each in runs if each["kind"] == run["kind"] and each["team"] == 1)
        reached, late = reached_s(run["curve"], alone), max(machine["late"] for machine in run["machines"])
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
    parser.add_argument("--link", default="rtt=50ms,rate=20mbit", help="of each machine (default %(default)s)")
    parser.add_argument("--kinds", default=",".join(KINDS), help="default %(default)s")
    parser.add_argument("--lane", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.lane:
        print(json.dumps(train(Lane(**json.loads(options.lane)))), flush=True)
        return 0
    settings = {"pretrained": options.pretrained, "link": options.link, "kinds": KINDS}
    path = options.output or _bench.RESULTS / "fine_tuning.json"
    status = 0
    with tempfile.TemporaryDirectory(prefix="loscar-fine-tuning-") as scratch:
        folder = Path(scratch)
        write_text(folder, argparse.Namespace(pretrained=options.pretrained, megabytes=4))
        pretrained(options.pretrained).save_pretrained(folder / "model")  # the hosts reach nothing else
        for kind in options.kinds.split(","):
            for teams in ((1, 2), (4,)):
                runs = list(heat(Network(parse_links(options.link, sum(teams))), folder, kind, teams))
                recorded = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
                others = recorded["runs"] if recorded.get("settings") == settings else []
                runs += [run for run in others if run["kind"] != kind or run["team"] not in teams]
                status = record(runs, settings, options)
    return status


def draw(runs: Sequence[dict[str, Any]], path: Path) -> None:
    """Test loss against time, with a panel for each kind."""
    figure, kinds = plots.new_figure(2.8), [kind for kind in KINDS if any(run["kind"] == kind for run in runs)]
    for axes, kind in zip(figure.subplots(1, len(kinds), sharey=True, squeeze=False)[0], kinds, strict=True):
        for number, run in enumerate(run for run in runs if run["kind"] == kind):
            label = f"{run['team']} machine{'s' * (run['team'] > 1)}"
            axes.plot(*zip(*run["curve"], strict=True), label=label, **plots.style(number))
        axes.set_title(KINDS[kind]["what"])
        axes.set_xlabel("time / s")
        axes.legend()
    figure.axes[0].set_ylabel("test loss")
    plots.save(figure, path)


def record(runs: list[dict[str, Any]], settings: dict[str, Any], options: argparse.Namespace) -> int:
    """Write and show what there is so far; returns the exit status."""
    runs.sort(key=lambda run: (list(KINDS).index(run["kind"]), run["team"]))
    draw(runs, options.output.with_suffix(".png") if options.output else PICTURE)
    ends = {(run["kind"], run["team"]): run["curve"][-1][1] for run in runs}
    met = all(loss < ends[kind, 1] for (kind, team), loss in ends.items() if team > 1)
    target = _bench.Target("several machines are better than one", met, "exactly", True)
    result = {"settings": settings, "runs": runs}
    return _bench.finish("fine_tuning", options, result, HEADINGS, rows_of(runs), [target])


if __name__ == "__main__":
    sys.exit(main())
