"""Claim: DPPF keeps a valley width of λ/α on a network, whatever the learning rate, and less in a curved valley.

Four worker processes train digits with η = 0.05, τ = 4 steps between averages, α = 0.5, and λ/α from 0.5 to 8. Runs
are blocking or overlapped. The learning rate is constant, or has decayed to 0 before the distances are measured in
the last fifth of the rounds. On a quadratic of curvature h, local steps also pull the workers together, and the
predicted width is λ / (1 − (1 − α)(1 − ηh)^τ), with α = 0.3. Target: within 3 % on the network and 5 % on the
quadratic.

    python benchmarks/papers/claim_dppf.py      about five minutes
"""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks import _bench, _simulated

WIDTHS = (0.5, 1.0, 2.0, 4.0, 8.0)
ALPHA, STEPS, ROUNDS = 0.5, 4, 150
NETWORK_TOLERANCE, QUADRATIC_TOLERANCE = 0.03, 0.05
VALLEYS = ((1.0, 8), (4.0, 4), (4.0, 16))
VALLEY_ALPHA, VALLEY_PUSH, VALLEY_LR = 0.3, 0.3, 0.05
WORKERS = 4
TASKS = "benchmarks.papers._valleys"


def width(flags: list[str], seed: int, environment: dict[str, str]) -> float:
    """Execute one run and return its `valley_width`."""
    os.environ.update(environment)
    common = ["--workers", str(WORKERS), "--slowdown", "1", "--step-time", "0s", "--link", "none", "--seed", str(seed)]
    with tempfile.TemporaryDirectory(prefix="loscar-bench-") as scratch:
        value: float = _bench.run_summary([*common, *flags], Path(scratch) / "run")["valley_width"]
    return value


def outcome(valley: str, seed: int, expected: float, measured: float, tolerance: float) -> dict[str, Any]:
    """Print and return the result entry of one run."""
    error = measured / expected - 1
    entry = {"valley": valley, "seed": seed, "expected": expected, "measured": measured}
    entry |= {"error": error, "tolerance": tolerance}
    print(entry, file=sys.stderr, flush=True)
    return entry


def networks(seed: int) -> list[dict[str, Any]]:
    entries = []
    for mode, overlap in (("blocking", "0"), ("overlapped", "2")):
        for rate, decay in (("constant", 0), ("decayed to 0", int(0.7 * STEPS * ROUNDS))):
            for expected in WIDTHS:
                local = STEPS - int(overlap)
                flags = ["--task", f"{TASKS}:digits", "--method", f"dppf:alpha={ALPHA},lambda={ALPHA * expected}"]
                flags += ["--local-steps", str(local), "--overlap-steps", overlap, "--rounds", str(ROUNDS)]
                flags += ["--lr", "0.05"]
                measured = width(flags, seed, {"VALLEY_DECAY_STEPS": str(decay)})
                entries.append(outcome(f"digits, {mode}, rate {rate}", seed, expected, measured, NETWORK_TOLERANCE))
    return entries


def quadratics(seed: int) -> list[dict[str, Any]]:
    entries = []
    for curvature, steps in VALLEYS:
        expected = VALLEY_PUSH / (1 - (1 - VALLEY_ALPHA) * (1 - VALLEY_LR * curvature) ** steps)
        flags = ["--task", f"{TASKS}:Quadratic", "--method", f"dppf:alpha={VALLEY_ALPHA},lambda={VALLEY_PUSH}"]
        flags += ["--local-steps", str(steps), "--overlap-steps", "0", "--rounds", str(ROUNDS)]
        measured = width(flags, seed, {"VALLEY_CURVATURE": str(curvature), "VALLEY_DECAY_STEPS": "0"})
        entries.append(
            outcome(f"quadratic, h = {curvature:g}, τ = {steps}", seed, expected, measured, QUADRATIC_TOLERANCE)
        )
    return entries


def main() -> int:
    arguments = _simulated.parser(__doc__, seeds="0").parse_args()
    runs: list[dict[str, Any]] = []
    for seed in _bench.parse_seeds(arguments):
        runs += [*networks(seed), *quadratics(seed)]
    rows = [
        (r["valley"], r["seed"], f"{r['expected']:.3f}", f"{r['measured']:.3f}", f"{r['error']:+.1%}") for r in runs
    ]
    targets = [
        _bench.Target(name, max(abs(r["error"]) for r in runs if r["tolerance"] == tolerance), "at most", tolerance)
        for name, tolerance in (("network", NETWORK_TOLERANCE), ("quadratic", QUADRATIC_TOLERANCE))
    ]
    headings = ("valley", "seed", "formula", "measured", "error")
    return _bench.finish("claim_dppf", arguments, {"runs": runs}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
