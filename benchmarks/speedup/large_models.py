"""Simulate how the gain over one machine depends on the size of the model and on the bandwidth.

A GPT of 0.9 million parameters stands in for one of 124 million or more: its payload is scaled up on the links, so
averages are as rare as for the large model. State machines, protocol, link models and gradients are real. Steps take
200 ms, twice that on the last machine, and all settings are auto-tuned. All machines use the learning rate that is best
for one machine.

Every run is recorded as soon as it ends and is not repeated. Delete benchmarks/results/real_sizes_grid.json to measure
everything again.

    python benchmarks/speedup/large_models.py
"""

from __future__ import annotations

import json
import sys
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import replace
from typing import Any, NamedTuple

import torch

from benchmarks import _bench
from benchmarks._fleet import Fleet, FleetSimulation
from benchmarks.speedup._gpt import Characters, lr_at, new_model
from loscar_core.protocol.config import OuterStepMode, RunConfig
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes
from loscar_core.server.config import ServerLimits

STEP_S = 0.2
EVAL_EVERY = 100
"""Rounds between evaluations of the average model."""


class Cell(NamedTuple):
    """The setup of one run: the number of machines, the parameters of the large model, and each machine's link."""

    machines: int
    parameters: float
    link: str


ALONE = Cell(1, 124e6, "rtt=50ms,rate=20mbit")
GRID = [
    Cell(2, 124e6, "rtt=50ms,rate=20mbit"),
    Cell(2, 124e6, "rtt=50ms,rate=200mbit"),
    Cell(4, 124e6, "rtt=50ms,rate=2mbit"),
    Cell(4, 124e6, "rtt=50ms,rate=20mbit"),
    Cell(4, 124e6, "rtt=50ms,rate=200mbit"),
    Cell(4, 1e9, "rtt=50ms,rate=20mbit"),
    Cell(4, 1e9, "rtt=50ms,rate=200mbit"),
    Cell(8, 124e6, "rtt=50ms,rate=20mbit"),
    Cell(16, 124e6, "rtt=50ms,rate=20mbit"),
]


def scaled_sizes(weight: float) -> TransferSizes:
    """Return the protocol's size limits divided by `weight`, so that the small model behaves like the large one.

    Buckets keep at least 6,144 values, which is 8 to 32 rows of the GPT, because the outer step needs several rows.
    They are thus coarser than the large model's, which makes rounds somewhat slower.
    """

    def scaled(size: int) -> int:
        return max(256, int(size / weight))

    defaults = TransferSizes()
    sizes = {"top_k_bucket_size": scaled(defaults.top_k_bucket_size)}
    sizes |= {name: max(6144, scaled(getattr(defaults, name))) for name in ("max_bucket_size", "min_bucket_size")}
    memory = MemoryLimits(large_model_size=scaled(defaults.memory.large_model_size))
    return TransferSizes(**sizes, memory=memory)


def run_cell(cell: Cell, steps: int) -> dict[str, Any]:
    """Simulate one run. Return its curve of seconds and test loss, and the steps between two averages of a weight."""
    torch.set_num_threads(1)
    task = Characters()
    weight = cell.parameters / sum(parameter.numel() for parameter in new_model().parameters())
    seconds = steps * STEP_S
    config = RunConfig(seed=0, duration_s=seconds)
    fleet = Fleet((*[1] * (cell.machines - 1), 0.5))
    if cell == ALONE:
        # The baseline stands for a machine without LOSCAR, which has no outer step.
        config = replace(config, outer_step=OuterStepMode.OFF)
        fleet = Fleet((1,))
    result = FleetSimulation(
        task,
        fleet,
        config,
        STEP_S,
        cell.link,
        lambda _, done: lr_at(done, task.lr),
        limits=ServerLimits(cell.machines, worker_timeout_s=1e9, round_timeout_s=1e9, sizes=scaled_sizes(weight)),
        max_virtual_s=1e9,
        payload_scale=weight,
        eval_every=EVAL_EVERY,
    ).run()
    assert result.global_model is not None
    model = task.make_model(config.seed)
    torch.nn.utils.vector_to_parameters(torch.from_numpy(result.global_model.parameters), model.parameters())
    curve = [(each.time, each.loss) for each in result.evaluations]
    curve.append((seconds, task.evaluate(model).loss))
    assert result.tuner is not None
    return {"curve": curve, "every": round(result.tuner.sweep_length * steps / max(1, result.status.round), 1)}


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--steps", type=int, default=1000, help="steps of the fast machines (default %(default)s)")
    options = parser.parse_args()
    cells = {str(tuple(cell)): cell for cell in GRID}
    path = options.output or _bench.RESULTS / "real_sizes_grid.json"
    known = json.loads(path.read_text(encoding="utf-8"))["known"] if path.exists() else {}
    with ProcessPoolExecutor(2) as pool:
        missing = {key: cell for key, cell in {"alone": ALONE, **cells}.items() if key not in known}
        keys = {pool.submit(run_cell, cell, options.steps): key for key, cell in missing.items()}
        for done in as_completed(keys):
            known[keys[done]] = done.result()
            path.write_text(json.dumps({"known": known}) + "\n", encoding="utf-8")

    final_losses = {key: run["curve"][-1][1] for key, run in known.items()}
    gains = {key: final_losses["alone"] - final_losses[key] for key in cells}
    rows = []
    for key, cell in cells.items():
        size = f"{cell.parameters / 1e6:,.0f} million"
        rate = cell.link.rpartition("=")[2].replace("mbit", " Mbit/s")
        rows.append([cell.machines, size, rate, f"{known[key]['every']:.0f}", f"{gains[key]:.3f}"])
    headings = ["machines", "parameters", "links", "steps between averages", "gain over one machine"]
    target = _bench.Target("least gain", min(gains.values()), "at least", 0.0)
    return _bench.finish("real_sizes_grid", options, {"known": known}, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
