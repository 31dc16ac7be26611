"""Record the losses with which tests/protocol/test_learning.py compares the training rule in continuous integration.

The test simulates the first seed of each case. Other CPUs round differently, and training amplifies that, so it accepts
a loss that exceeds the recorded one by the range of the seeds, or by 1.5%. The cases need no download.

Record the losses again only after `quality.py` and `long_runs.py` have shown that a change of the rule is better.

    python benchmarks/learning/regression.py      three minutes on two cores
"""

from __future__ import annotations

import random
import string
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from itertools import product
from pathlib import Path

import torch

from benchmarks import _bench, _simulated
from benchmarks.learning import _simulation, long_runs
from benchmarks.learning._scripts import make_recipe


def generate_text() -> torch.Tensor:
    """Return character codes below 96. The words' frequencies follow Zipf's law, and depend on the previous word."""
    generator = random.Random(0)

    def choose(items: list[str], count: int) -> list[str]:
        return generator.choices(items, [1 / rank for rank in range(1, len(items) + 1)], k=count)

    words = ["".join(choose(list(string.ascii_uppercase), 2 + index % 6)) for index in range(500)]
    successors = {word: choose(words, 20) for word in words}
    text = words[:1]
    for _ in range(60_000):
        text += choose(successors[text[-1]], 1)
    return torch.tensor(list(" ".join(text).encode()))


def simulate(script: str, seed: int, *, machines: int, run_s: float, rate: float = 1.0, **link: str) -> float:
    with tempfile.TemporaryDirectory() as directory:
        text = generate_text()
        torch.save({"train": text[20_000:], "validation": text[:20_000]}, Path(directory, "characters.pt"))
        recipe = partial(make_recipe, script, Path(directory), rate)
        return _simulation.simulate(recipe, (1,) * machines, seed, run_s, **link)["loss"]


def simulate_short_race(seed: int) -> float:
    return _simulation.simulate_race((1, 1, 1, 0.5), seed, duration_s=12.0, text=generate_text())


LONG_CASE = "16,800 steps on three machines"

CASES: dict[str, Callable[[int], float]] = {
    LONG_CASE: partial(simulate, "long_mlp", machines=3, run_s=2800, link=long_runs.LINK),
    "GPT on eight machines": partial(simulate, "gpt", machines=8, run_s=80, rate=0.25),
    "Accumulation on eight machines": partial(simulate, "quickstart", machines=8, run_s=80, rate=0.25),
    "SGD at a high rate on four machines": partial(simulate, "teacher+sgd+constant", machines=4, run_s=40, rate=4),
    "A short race of four machines": simulate_short_race,
}


def measure(_: object, case: str, seed: int) -> float:
    return CASES[case](seed)


def main() -> int:
    arguments = _simulated.parser(__doc__, seeds="0,1,2").parse_args()
    seeds = _bench.parse_seeds(arguments)
    results = iter(_simulated.run_cases(measure, list(product(CASES, seeds)), arguments))
    losses = {case: [next(results) for _ in seeds] for case in CASES}
    rows = [[case, _bench.spread(values)] for case, values in losses.items()]
    return _bench.finish("regression", arguments, {"seeds": seeds, "losses": losses}, ["Case", "Loss"], rows)


if __name__ == "__main__":
    sys.exit(main())
