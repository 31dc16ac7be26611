"""Machines at home that train a large model: what they learn together, in virtual time.

A GPT of 0.9 million parameters stands for one of 124 million or more: each of its values takes as many bytes on the
links as so many values of the large one, so averages come as rarely. State machines, protocol, links and gradients are
real. The last machine is half as fast as the others, all take 200 ms or more for a step, and the server chooses all
settings itself. The ways of averaging, each with the learning rate that is best for one machine:

    alone       one machine
    agreement   LOSCAR
    mean        LOSCAR with `--aggregation mean`
    diloco      DiLoCo (arXiv 2311.08105): everything as float32 after 500 steps, while all machines wait
    streaming   Streaming DiLoCo (arXiv 2501.18512): eight fragments in four bits, each after 100 steps or when the link
                has time for it; training goes on, and a fragment becomes half the average and half the machine's own

    python benchmarks/speedup/large_models.py --seeds 0,1                                        124 million over 20 Mbit/s
    python benchmarks/speedup/large_models.py --ways agreement                   keeps what was recorded of the other ways
    python benchmarks/speedup/large_models.py --params 1e9 --link rtt=50ms,rate=200mbit --machines 8 --output eight.json
    python benchmarks/speedup/large_models.py --grid                   other numbers of machines, models and links, one seed
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks import _bench
from benchmarks.speedup._gpt_worker import new_model
from benchmarks.speedup.loss_gain import reached_s
from benchmarks.speedup.loss_gain_simulated import EVALUATED, Characters, Curve, simulated, steps_of
from loscar._runner.trainer import Trainer
from loscar.tasks.partition import BatchIterator, partition
from loscar_core.compression.dtypes import WireDtype, decode_into, encode
from loscar_core.methods import parse_method
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.sizes import MemoryLimits, Sizes
from loscar_core.server.config import ServerLimits
from loscar_lab.report import plots
from loscar_netem.link_spec import LinkSpec, parse_links

STEP_S, SLOW = 0.2, 2
WAYS = {
    "alone": "one machine alone",
    "agreement": "LOSCAR",
    "mean": "LOSCAR, plain mean",
    "diloco": "DiLoCo",
    "streaming": "Streaming DiLoCo",
}
GRID = [
    (2, 124e6, "rtt=50ms,rate=20mbit"),
    (2, 124e6, "rtt=50ms,rate=200mbit"),
    (4, 124e6, "rtt=50ms,rate=2mbit"),
    (4, 124e6, "rtt=50ms,rate=20mbit"),
    (4, 124e6, "rtt=50ms,rate=200mbit"),
    (4, 1e9, "rtt=50ms,rate=20mbit"),
    (4, 1e9, "rtt=50ms,rate=200mbit"),
    (8, 124e6, "rtt=50ms,rate=20mbit"),
    (16, 124e6, "rtt=50ms,rate=20mbit"),
]
"""Machines, parameters, and each machine's link."""
GAIN = 0.12
"""Wanted with the default options."""
PICTURE = _bench.PICTURES / "real-sizes.png"


def sizes_of(weight: float) -> Sizes:
    """The protocol's limits of size, as the large model would meet them."""

    def scaled(size: int) -> int:
        return max(256, int(size / weight))

    defaults = Sizes()
    names = ("max_bucket_size", "min_bucket_size", "top_k_bucket_size", "max_partial_catch_up")
    memory = MemoryLimits(large_model_size=scaled(defaults.memory.large_model_size))
    return Sizes(**{name: scaled(getattr(defaults, name)) for name in names}, memory=memory)


def product(options: argparse.Namespace, aggregation: Aggregation, machines: int, seed: int) -> dict[str, Any]:
    """One run of LOSCAR, or of one machine."""
    weight = options.params / sum(p.numel() for p in new_model().parameters())
    seconds, steps_s = options.steps * STEP_S, steps_of(machines, STEP_S, SLOW)
    config = RunConfig(seed=seed, aggregation=aggregation, duration_s=seconds, eval_every=options.eval_every)
    limits = ServerLimits(machines, worker_timeout_s=1e9, round_timeout_s=1e9, sizes=sizes_of(weight))
    large = {"limits": limits, "max_virtual_s": 1e9, "payload_scale": weight}
    result, curve = simulated(config, options.lr, steps_s, parse_links(options.link, machines), **large)
    assert result.tuner is not None
    every = result.tuner.sweep_length * seconds / max(1, result.rounds) / STEP_S
    return {"curve": curve, "every": round(every, 1)}


class Rival:
    """DiLoCo, whose machines wait for each average, or Streaming DiLoCo, whose machines do not.

    Averages travel to one machine and back; while one fragment comes down, the next one goes up. The outer step is
    Nesterov's, with the papers' rate of 0.7 (streaming: 0.4) and momentum of 0.9.
    """

    def __init__(self, options: argparse.Namespace, machines: int, seed: int, *, streaming: bool) -> None:
        self._options, self._streaming = options, streaming
        self._task = Characters(options.lr, [options.steps * STEP_S / s for s in steps_of(machines, STEP_S, SLOW)])
        labels, method = self._task.labels(), parse_method("loscar")
        self._trainers, self._values = [], []
        for slot in range(machines):
            model = self._task.make_model(seed)
            values = nn.utils.parameters_to_vector(model.parameters()).detach()
            nn.utils.vector_to_parameters(values, model.parameters())  # views of it
            share = partition(labels, "iid", machines, slot, seed)
            batches = BatchIterator(self._task.train, share, self._task.batch_size, seed=seed, slot=slot)
            self._trainers.append(Trainer(self._task, model, method, batches))
            self._values.append(values)
        self._common = self._values[0].clone()
        self._speed = torch.zeros_like(self._common)
        self._seed = seed
        whole = torch.arange(self._common.numel())
        self._fragments = whole.chunk(8 if streaming else 1)
        self._every, self._rate, self._own = (100, 0.4, 0.5) if streaming else (500, 0.7, 0.0)

    def _transfer_steps(self, link: LinkSpec, fragment: Tensor) -> tuple[int, int]:
        """How long a fragment takes up and down, in steps."""
        size = fragment.numel() / self._common.numel() * self._options.params * (0.5 if self._streaming else 4)
        up, down = (each.delay_s + size / (each.rate_bytes_per_s or math.inf) for each in (link.up, link.down))
        return math.ceil(up / STEP_S), math.ceil(down / STEP_S)

    def _average(self, fragment: Tensor, sent: Sequence[Tensor]) -> None:
        """The outer step; the machines take it over."""
        mean = torch.stack([self._coded(each) for each in sent]).mean(0)
        speed = self._speed[fragment] = 0.9 * self._speed[fragment] + mean
        self._common[fragment] += self._rate * (mean + 0.9 * speed)
        for values in self._values:
            values[fragment] = self._own * values[fragment] + (1 - self._own) * self._common[fragment]

    def _coded(self, values: Tensor) -> Tensor:
        """What arrives."""
        if not self._streaming:
            return values
        out = torch.empty_like(values)
        decode_into(encode(values.numpy(), WireDtype.INT4), WireDtype.INT4, out.numpy())
        return out

    def run(self) -> dict[str, Any]:
        link = parse_links(self._options.link, len(self._values))[0]
        curve: Curve = []
        due = [self._every * (i + 1) // len(self._fragments) for i in range(len(self._fragments))]
        flying: list[tuple[int, int, list[Tensor]]] = []  # when it arrives, which one, what was sent
        up_free = down_free = 0
        trained, marks = 0, max(1, self._options.steps // 10)
        for now in range(1, self._options.steps + 1):
            if self._streaming or not flying:
                trained += 1
                for slot, trainer in enumerate(self._trainers):
                    if trained % SLOW == 0 or slot < len(self._trainers) - 1:
                        trainer.step()
            while flying and now >= flying[0][0]:
                _, arrived, sent = flying.pop(0)
                self._average(self._fragments[arrived], sent)
            number = min(range(len(due)), key=lambda i: due[i])
            if now >= up_free and trained >= due[number] and (self._streaming or not flying):
                fragment = self._fragments[number]
                due[number] = trained + self._every
                sent = [values[fragment] - self._common[fragment] for values in self._values]
                up, down = self._transfer_steps(link, fragment)
                up_free = now + up
                down_free = max(up_free, down_free) + down
                flying.append((down_free, number, sent))
            if now % marks == 0:
                curve.append((now * STEP_S, self._loss()))
        return {"curve": curve, "every": None}

    def _loss(self) -> float:
        """Of the machines' average."""
        model = self._task.make_model(self._seed)
        nn.utils.vector_to_parameters(torch.stack(self._values).mean(0), model.parameters())
        return self._task.evaluate(model).loss


def race(options: argparse.Namespace, way: str, seed: int) -> dict[str, Any]:
    """The figures of one run."""
    torch.set_num_threads(1)
    if way in ("diloco", "streaming"):
        found = Rival(options, options.machines, seed, streaming=way == "streaming").run()
    else:
        aggregation = Aggregation.MEAN if way == "mean" else Aggregation.ADAPTIVE
        found = product(options, aggregation, 1 if way == "alone" else options.machines, seed)
    print(f"{way}, seed {seed}: {found['curve'][-1][1]:.4f}", file=sys.stderr, flush=True)
    return {"way": way, "seed": seed, **found}


def draw(runs: Sequence[dict[str, Any]], options: argparse.Namespace, path: Path) -> None:
    """Test loss against time, one line for each run of the first seed."""
    figure = plots.new_figure(3.2)
    axes = figure.subplots()
    for run in sorted(runs, key=lambda run: list(WAYS).index(run["way"])):
        if run["seed"] == min(run["seed"] for run in runs):
            times, losses = zip(*((t / 60, loss) for t, loss in run["curve"]), strict=True)
            axes.plot(times, losses, label=WAYS[run["way"]], **plots.style(list(WAYS).index(run["way"])))
    axes.set_xlabel(f"minutes; {options.machines} machines, links as for {options.params / 1e6:.0f} million parameters")
    axes.set_ylabel("test loss")
    axes.legend()
    plots.save(figure, path)


def compared(by_way: Mapping[str, Sequence[dict[str, Any]]]) -> tuple[list[str], list[list[str]], float]:
    """The table's headings and rows, and what the machines gain over one."""
    ends = {way: statistics.fmean(run["curve"][-1][1] for run in found) for way, found in by_way.items()}
    level = ends.get("alone", math.nan)
    rows = []
    for way, found in by_way.items():
        times = [reached_s(run["curve"], level) for run in found]
        rows.append(
            [
                WAYS[way],
                _bench.spread([run["curve"][-1][1] for run in found], 3),
                f"{level - ends[way]:.3f}",
                "never" if None in times else f"{statistics.fmean(t for t in times if t is not None):.0f}",
                f"{found[0]['every']:.0f}" if found[0]["every"] and way != "alone" else "",
            ]
        )
    headings = ["", "test loss", "gain", "s to one's loss", "steps from average to average"]
    return headings, rows, level - ends.get("agreement", math.nan)


def grid(options: argparse.Namespace) -> int:
    """LOSCAR in all cells of `GRID`. Each is recorded at once, and not run again."""
    cells = {str(cell): dict(zip(("machines", "params", "link"), cell, strict=True)) for cell in GRID}
    jobs = {name: (argparse.Namespace(**{**vars(options), **cell}), "agreement", 0) for name, cell in cells.items()}
    jobs["alone"] = (options, "alone", 0)
    path = options.output or _bench.RESULTS / "real_sizes_grid.json"
    known = json.loads(path.read_text(encoding="utf-8"))["known"] if path.exists() else {}
    with ProcessPoolExecutor(2) as pool:
        names = {pool.submit(race, *job): name for name, job in jobs.items() if name not in known}
        for done in as_completed(names):
            known[names[done]] = done.result()
            path.write_text(json.dumps({"known": known}) + "\n", encoding="utf-8")
    return report(options, cells, known)


def report(options: argparse.Namespace, cells: Mapping[str, Mapping[str, Any]], known: Mapping[str, Any]) -> int:
    """Record the table of the cells that are known."""
    level, rows, gains = known["alone"]["curve"][-1][1], [], []
    for name, cell in cells.items():
        if name in known:
            rate = cell["link"].rpartition("=")[2].replace("mbit", " Mbit/s")
            gains.append(level - known[name]["curve"][-1][1])
            every = f"{known[name]['every']:.0f}"
            rows.append(
                [str(cell["machines"]), f"{cell['params'] / 1e6:,.0f} million", rate, every, f"{gains[-1]:.3f}"]
            )
    headings = ["machines", "parameters", "links", "steps from average to average", "gain over one machine"]
    target = _bench.Target("least gain", min(gains), "at least", 0.0)
    return _bench.finish("real_sizes_grid", options, {"known": known}, headings, rows, [target])


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--machines", type=int, default=4, help="their number (default 4)")
    parser.add_argument("--params", type=float, default=124e6, help="of the large model (default 124e6)")
    parser.add_argument("--link", default="rtt=50ms,rate=20mbit", help="of each machine (default rtt=50ms,rate=20mbit)")
    parser.add_argument("--steps", type=int, default=1000, help="of the fast machines (default 1000)")
    parser.add_argument("--lr", type=float, default=1e-3, help="learning rate (default .001, the best for one machine)")
    parser.add_argument("--seeds", default="0,1,2", help="default 0,1,2")
    parser.add_argument("--ways", default=",".join(WAYS), help="default all of them")
    parser.add_argument("--eval-every", type=int, default=EVALUATED, help="rounds between tests (default 100)")
    parser.add_argument("--grid", action="store_true", help="several machines, models and links, one seed")
    options = parser.parse_args()
    if options.grid:
        return grid(options)
    seeds, ways = [int(seed) for seed in options.seeds.split(",")], options.ways.split(",")
    with ProcessPoolExecutor(2) as pool:
        runs = list(pool.map(race, *zip(*((options, way, seed) for seed in seeds for way in ways), strict=True)))
    settings = {name: getattr(options, name) for name in ("machines", "params", "link", "steps", "lr", "seeds")}
    path = options.output or _bench.RESULTS / "real_sizes.json"
    recorded = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    if recorded.get("settings") == settings:
        runs += [run for run in recorded["runs"] if run["way"] not in ways]
    by_way = {way: found for way in WAYS if (found := [run for run in runs if run["way"] == way])}
    headings, rows, gain = compared(by_way)
    draw(runs, options, options.output.with_suffix(".png") if options.output else PICTURE)
    target, result = _bench.Target("gain", gain, "at least", GAIN), {"settings": settings, "runs": runs}
    return _bench.finish("real_sizes", options, result, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
