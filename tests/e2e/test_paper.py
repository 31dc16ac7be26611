"""Compares real processes over gRPC with a direct implementation of the papers' equations.

The runs are deterministic: worker i takes exactly N_i steps, sends, takes exactly Q_i more, and merges. Both numbers
differ between workers. `reference` uses only full vectors, with no deltas, replicas or buckets.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from safetensors.numpy import load_file
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from loscar_core.methods import parse_method
from loscar_core.methods.mixvr import MixVr
from loscar_core.selection.selectors import SelectionKind
from loscar_lab.tasks import load_task
from loscar_lab.tasks.base import Task
from loscar_lab.tasks.partition import BatchIterator, partition
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Processes
from tests.harness.protocol.mixvr_reference import mixvr_iterates
from tests.harness.protocol.selections import select
from tests.harness.scripts.tiny_task import Tiny

ROUNDS = 20
SEED = 5
Vectors = list[NDArray[np.float64]]

pytestmark = pytest.mark.timeout(150)


@dataclass(frozen=True)
class Case:
    """One run: density p, the merge, the selection, each worker's N_i and Q_i, and the method."""

    density: float
    merge: str
    selection: str
    local: tuple[int, ...]
    overlap: tuple[int, ...]
    method: str = "loscar"

    def __str__(self) -> str:
        schedule = ",".join(f"{n}+{q}" for n, q in zip(self.local, self.overlap, strict=True))
        how = self.merge if self.method == "loscar" else self.method
        return f"{self.density:g} {how} {self.selection} {schedule}"


BLOCKING = ((3, 1, 2), (0, 0, 0))
OVERLAPPED = ((3, 1, 2), (1, 4, 2))
MIXED = ((0, 2, 1), (3, 1, 0))
MERGES = ("delay-corrected", "overwrite")
CASES = [
    *(
        Case(p, m, s, *schedule)
        for p, m, s, schedule in product((1, 0.1), MERGES, ("random", "sweep"), (BLOCKING, OVERLAPPED))
    ),
    *(Case(0.1, m, "random", *MIXED) for m in MERGES),
    Case(1, "delay-corrected", "random", *MIXED),
]
METHOD_CASES = [
    Case(1, "", "sweep", *BLOCKING, method="dppf:alpha=0.3,lambda=0.5"),
    Case(1, "", "sweep", *OVERLAPPED, method="dppf:alpha=0.3,lambda=0.5"),
    Case(0.1, "", "random", *OVERLAPPED, method="dppf:alpha=0.3,lambda=0.5"),
    Case(1, "", "sweep", *OVERLAPPED, method="dppf:alpha=0.2,lambda=0.4,schedule=increasing"),
    Case(1, "", "sweep", *BLOCKING, method="local-sgd"),
    Case(
        1, "", "all", (3, 3, 3), (0, 0, 0), method="mixvr:budget=5,sync_fraction=0.3,schedule=fixed,gamma=0.8,beta=0.3"
    ),
]
COMMAND_LINE = Case(0.1, "delay-corrected", "random", *OVERLAPPED)


@cache
def digits() -> Task:
    return load_task("digits")


def reference(case: Case, task: Task) -> Vectors:
    """Return every worker's parameters after the last round, computed with the paper's equations."""
    if case.method.startswith("mixvr"):
        method = parse_method(case.method)
        assert isinstance(method, MixVr)
        return [mixvr_iterates(task, method, len(case.local), ROUNDS, SEED)[-1]] * len(case.local)
    n = len(case.local)
    models = [task.make_model(SEED) for _ in range(n)]
    batches = [
        BatchIterator(task.train, partition(task.labels(), "iid", n, i, SEED), task.batch_size, seed=SEED, slot=i)
        for i in range(n)
    ]

    def train(i: int, steps: int) -> torch.Tensor:
        parameters = list(models[i].parameters())
        for _ in range(steps):
            gradients = torch.autograd.grad(task.loss(models[i], next(batches[i])), parameters)
            with torch.no_grad():
                for parameter, gradient in zip(parameters, gradients, strict=True):
                    parameter -= task.lr * gradient
        return parameters_to_vector(parameters).detach().double()

    for round_ in range(1, ROUNDS + 1):
        y = [train(i, case.local[i]) for i in range(n)]
        z = [train(i, case.overlap[i]) for i in range(n)]
        d = y[0].numel()
        k = max(1, round(case.density * d))
        s = torch.from_numpy(select(SelectionKind(case.selection), SEED, round_, d, k))
        mean = sum(y)[s] / n
        for i in range(n):
            x = z[i].clone()
            x[s] = merged(case, round_, z[i][s], y[i][s], mean, s.numel() / d)
            vector_to_parameters(x.float(), models[i].parameters())
    return [parameters_to_vector(m.parameters()).detach().double().numpy() for m in models]


def merged(
    case: Case, round_: int, z: torch.Tensor, y: torch.Tensor, mean: torch.Tensor, density: float
) -> torch.Tensor:
    """Return one worker's values at the selected coordinates after a merge."""
    name, _, options = case.method.partition(":")
    given = dict(option.split("=") for option in options.split(",") if option)
    match name:
        case "loscar":
            return mean + (z - y) if case.merge == "delay-corrected" else mean
        case "dppf":
            push = float(given["lambda"]) * (
                math.sin(math.pi / 2 * round_ / ROUNDS) ** 2 if given.get("schedule") == "increasing" else 1
            )
            r = float((y - mean).norm()) * math.sqrt(1 / density)
            return z + (mean - y) * (float(given["alpha"]) - push / r)
        case "local-sgd":
            return mean
        case _:
            raise AssertionError(name)


def server_flags(case: Case) -> list[str]:
    flags = {
        "--density": str(case.density),
        "--method": case.method,
        "--selection": "auto" if case.selection == "sweep" else case.selection,  # These runs have no outer step.
        "--wire-dtype": "float32",
        "--rounds": str(2 * ROUNDS if case.method.startswith("mixvr") else ROUNDS),
        "--final-round": "none",
        "--seed": str(SEED),
        "--min-workers": str(len(case.local)),
    }
    if case.method == "loscar":
        flags |= {"--merge": case.merge, "--aggregation": "mean", "--local-steps": "7", "--overlap-steps": "7"}
    return [word for pair in flags.items() for word in pair]


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[Case, Vectors]]:
    """Run every case on its own server. Three worker processes work through the cases together."""
    directory = tmp_path_factory.mktemp("paper")
    processes = Processes(directory / "logs")
    cases = [*CASES, *METHOD_CASES]
    try:
        servers = [processes.server(*server_flags(case), wait=False) for case in cases]
        for server in servers:
            server.wait_listening()
        workers = []
        for i in range(3):
            jobs = [
                {
                    "address": server.address,
                    "name": f"w{i}",
                    "slot": i,
                    "workers": 3,
                    "local": case.local[i],
                    "overlap": case.overlap[i],
                    "is_mixvr": case.method.startswith("mixvr"),
                    "seed": SEED,
                    "out": str(directory / f"{number}-{i}.npy"),
                }
                for number, (case, server) in enumerate(zip(cases, servers, strict=True))
            ]
            (directory / f"jobs-{i}.json").write_text(json.dumps(jobs))
            workers.append(processes.python(str(SCRIPTS / "paper_worker.py"), str(directory / f"jobs-{i}.json")))
        for worker in workers:
            assert worker.wait(120) == 0, worker.err
        yield {case: [np.load(directory / f"{number}-{i}.npy") for i in range(3)] for number, case in enumerate(cases)}
    finally:
        processes.kill_all()


def assert_matches_reference(case: Case, task: Task, vectors: Vectors) -> None:
    # DPPF pushes workers apart however close they are, which can amplify rounding errors ten thousand times. Using the
    # push strength of the wrong round would give an error of 6e-2.
    tolerance = 1e-2 if case.method.startswith("dppf") else 1e-5
    for i, (x, expected) in enumerate(zip(vectors, reference(case, task), strict=True)):
        distance = np.linalg.norm(x - expected) / np.linalg.norm(expected)
        assert distance <= tolerance, f"worker {i} is off by {distance:.2e}"


@pytest.mark.slow
@pytest.mark.parametrize("case", [*CASES, *METHOD_CASES], ids=str)
def test_processes_match_the_reference(runs: dict[Case, Vectors], case: Case) -> None:
    for i, x in enumerate(runs[case]):
        assert x[-1] == ROUNDS * (case.local[i] + case.overlap[i]), "steps"
    assert_matches_reference(case, digits(), [x[:-1] for x in runs[case]])


@pytest.mark.slow
def test_different_cases_give_different_results(runs: dict[Case, Vectors]) -> None:
    """This shows that the comparison distinguishes merges, densities and selections."""
    seen: dict[bytes, list[Case]] = {}
    for case in CASES:
        seen.setdefault(runs[case][0].tobytes(), []).append(case)
    for same in seen.values():
        # At density 1 all selections are equal. Without overlap the merges are equal too, up to rounding.
        assert len({(c.density, c.local, c.overlap) for c in same}) == 1
        assert len({c.merge for c in same}) == 1 or not any(same[0].overlap)
        assert len({c.selection for c in same}) == 1 or same[0].density == 1
    assert len(seen) == 15


def test_cli_workers_match_the_reference(processes: Processes, tmp_path: Path) -> None:
    case, task = COMMAND_LINE, Tiny()
    server = processes.server(*server_flags(case))
    workers = []
    for i in range(3):
        flags = [server.address, "--name", f"w{i}", "--slot", str(i), "--num-partitions", "3"]
        flags += ["--local-steps", str(case.local[i]), "--overlap-steps", str(case.overlap[i]), "--seed", str(SEED)]
        flags += ["--threads", "1", "--save-model", str(tmp_path / f"{i}.safetensors")]
        workers.append(processes.loscar("join", "--task", "tiny_task:Tiny", *flags, cwd=SCRIPTS))
    for worker in workers:
        assert worker.wait() == 0, worker.err
    names = [name for name, _ in task.make_model(0).named_parameters()]
    vectors = []
    for i in range(3):
        tensors = load_file(tmp_path / f"{i}.safetensors")
        assert set(tensors) == set(names)
        vectors.append(np.concatenate([tensors[name].reshape(-1) for name in names]).astype(np.float64))
    assert_matches_reference(case, task, vectors)
