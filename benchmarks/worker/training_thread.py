"""Compare the training thread's cost of a merge with the minimal PyTorch operations.

A merge gathers K of 124 million values in host memory, adds the update and scatters the result. The baseline is one
`index_select` and one `index_copy_` of the same coordinates. Both run interleaved on one thread and are measured in
CPU time. Target: the median ratio is at most 1.3 for every density and selection.

    python benchmarks/worker/training_thread.py      about two minutes, 2 GB of memory
    python benchmarks/worker/training_thread.py --params 1e7
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from benchmarks import _bench
from loscar._sync.thread_mailbox import PreparedUpdate
from loscar._torch.flat_model import FlatModel
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.effects import ContributionsResolved

DENSITIES = (0.001, 0.01, 0.05, 0.1)
KINDS = (SelectionKind.SWEEP, SelectionKind.RANDOM)
TARGET = 1.3
REPETITIONS = 31


def seconds(function: Callable[[], None]) -> float:
    started = time.thread_time()
    function()
    return time.thread_time() - started


def measure(view: FlatModel, kind: SelectionKind, density: float) -> dict[str, Any]:
    dimension = view.layout.num_parameters
    plan = RoundPlan(3, RoundKind.TRAIN, kind, round(dimension * density), WireDtype.FLOAT32)
    indices = plan.indices(1, dimension)
    selected, index_tensor = view.select(indices), torch.from_numpy(indices)
    storage, change = view.storages[0], torch.randn(indices.size)
    update = PreparedUpdate(ContributionsResolved(0), 0.0, selected, (change,))

    def bare() -> None:
        values = storage.index_select(0, index_tensor)
        storage.index_copy_(0, index_tensor, values)

    def ours() -> None:  # The same call that `ModelSync` makes for an uninterrupted merge.
        view.update_values(selected, update.apply_to)

    bare(), ours()
    pairs = [(seconds(bare), seconds(ours)) for _ in range(REPETITIONS)]
    bare_s, ours_s = (statistics.median(times) for times in zip(*pairs, strict=True))
    return {
        "selection": kind.value,
        "density": density,
        "coordinates": indices.size,
        "bare_ms": round(1e3 * bare_s, 3),
        "ours_ms": round(1e3 * ours_s, 3),
        "ratio": round(statistics.median(merge / bare_s for bare_s, merge in pairs), 3),
    }


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--params", type=float, default=1.24e8, help="coordinates (default 1.24e8)")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    module = nn.Module()
    module.register_parameter("w", nn.Parameter(torch.randn(int(arguments.params))))
    view = FlatModel(module)
    cases = []
    for density in DENSITIES:
        for kind in KINDS:
            cases.append(measure(view, kind, density))
            print(cases[-1], file=sys.stderr, flush=True)
    headings = ["density", "selection", "coordinates", "bare ms", "ours ms", "ratio"]
    rows = [
        [c["density"], c["selection"], f"{c['coordinates']:,}", c["bare_ms"], c["ours_ms"], f"{c['ratio']:.2f}"]
        for c in cases
    ]
    targets = [_bench.Target("ratio", max(case["ratio"] for case in cases), "at most", TARGET)]
    result = {"params": int(arguments.params), "cases": cases}
    return _bench.finish("training_thread", arguments, result, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
