"""Repeat the case of `drift.py` with MNIST and Adam on four real sites, under `loscar launch` and `loscar join`.

Unlike in the simulation, the first site is on the server's machine, and the server chooses the wire dtype.

    python benchmarks/learning/real_sites.py --data-dir DIR      five minutes
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from benchmarks import _bench
from benchmarks.learning import _site_script, drift
from benchmarks.learning._runs import Fleet, train
from benchmarks.learning.quality import prepare_data

VARIANTS = {
    "Shuffled": ("iid",),
    "By label": ("by-label", "--aggregation", "adaptive"),
    "With equal weights": ("by-label", "--aggregation", "equal"),
    "With the correction": ("by-label", "--drift-correction"),
}


def measure_loss(data: Path, rtt_ms: int, speeds: tuple[float, ...], partition: str, *options: str) -> float:
    duration_s = drift.STEPS * drift.STEP_S
    common = "--no-split-work", "--min-workers", str(len(speeds)), "--duration", f"{duration_s:g}s"
    fleet = Fleet("", speeds, link=f"rtt={rtt_ms}ms", options=common)
    script = [sys.executable, _site_script.__file__, str(data), partition, str(len(speeds))]
    with tempfile.TemporaryDirectory() as directory:
        # `train` expects the machines to divide the script's time among them.
        return float(train(script, fleet, options, Path(directory), duration_s / sum(speeds))["loss"])


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--data-dir", type=Path, help="directory of the datasets")
    arguments = parser.parse_args()
    data = prepare_data(arguments.data_dir)
    rows = []
    for rtt_ms, speeds in (drift.FLEETS["unequal"], drift.FLEETS["slow"]):
        losses = [measure_loss(data, rtt_ms, drift.SPEEDS[speeds], *variant) for variant in VARIANTS.values()]
        rows.append([f"{rtt_ms} ms, {speeds} speeds", *(f"{loss:.3f}" for loss in losses)])
    return _bench.finish("real_sites", arguments, {}, ["Fleet", *VARIANTS], rows)


if __name__ == "__main__":
    sys.exit(main())
