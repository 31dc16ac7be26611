"""What the README promises, with the settings of `loscar run` without options, and without what keeps each promise.

Simulated runs are production's, under a virtual clock. Only seeds, machines, links and the length of runs are given.
docs/reliability.md lists the promises, with those that other tests are for.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from audit_records import Records
from rules import no_inclusion
from small_sizes import POLICY_SIZES
from torch.nn.utils import parameters_to_vector
from unstable_links import Weather

from loscar._runner.trainer import Trainer
from loscar._sync import communicator, model_sync
from loscar._sync.communicator import Communicator
from loscar.round_record import RoundRecord
from loscar.tasks.partition import BatchIterator, partition
from loscar_cli import options
from loscar_cli.main import build_parser
from loscar_core.errors import LoscarError
from loscar_core.methods.loscar_sgd import LoscarSgd
from loscar_core.methods.merge import MergeKind, merge
from loscar_core.protocol import round_plan as plans
from loscar_core.protocol.history import Position
from loscar_core.protocol.sizes import Sizes
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import Member
from loscar_core.server.rounds.straggler_table import StragglerTable
from loscar_core.worker import machine
from loscar_core.worker.machine import WorkerEngine
from loscar_core.worker.sync_schedule import SyncSchedule
from loscar_lab.commands.simulate import simulation_plan
from loscar_lab.simulator.simulator import Simulation, SimulationPlan, SimulationResult

Patch = pytest.MonkeyPatch
MOST_SEEDS = 12
"""Without what keeps a promise, one of so many runs breaks it; most often the first."""

LINK = "rtt=200ms,rate=20mbit"

SIZES = Sizes()
"""Sizes of all runs in this module. One test replaces them to select another memory policy."""


@pytest.fixture(autouse=True, scope="module")
def _threads_as_before() -> Iterator[None]:
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


def planned(seed: int, workers: int, duration: str, slowdown: str, links: str) -> SimulationPlan:
    """A run of a small model, whose steps take 0.1 s."""
    flags = ["--task", "tiny_task:Tiny", "--step-time", "100ms", "--seed", str(seed), "--duration", duration]
    flags += ["--workers", str(workers), "--slowdown", slowdown, "--link", links]
    plan = simulation_plan(build_parser().parse_args(["simulate", *flags]))
    if Sizes() == SIZES:
        return plan
    limits = ServerLimits(min_workers=workers, max_workers=workers, worker_timeout_s=60.0)  # the simulator's defaults
    return replace(plan, limits=replace(plan.limits or limits, sizes=SIZES))


def simulated(*plan: Any) -> tuple[SimulationResult, float]:
    """The run's result, and for how many seconds its workers have waited before its end."""
    waited_s = 0.0

    def merged(_: int, record: RoundRecord, *__: int) -> None:
        nonlocal waited_s
        waited_s += record.waited_s if record.kind == "train" else 0.0

    return Simulation(planned(*plan), on_merge=merged).run(), waited_s


# --- the promises -------------------------------------------------------------------------------------------


def no_machine_waits_for_the_link(seed: int) -> None:
    """A round takes as long as ten steps."""
    result, waited_s = simulated(seed, 2, "20s", "1", "rtt=1s,rate=1mbit")
    assert result.rounds > 10
    assert waited_s == 0, "training has waited"


def nor_for_a_slower_machine(seed: int) -> None:
    """A step of the last one takes as long as thirty of the others'."""
    result, waited_s = simulated(seed, 3, "20s", "1,1,30", LINK)
    assert waited_s == 0
    assert result.per_worker.steps[2] < 10
    assert result.rounds > 5 * result.per_worker.steps[2], "rounds have waited for its steps"


def one_thin_link_does_not_hold_up_the_others(seed: int) -> None:
    result, waited_s = simulated(seed, 3, "40s", "1", f"{LINK};{LINK};rtt=3s,rate=10kbit")
    assert waited_s == 0
    assert result.rounds > 3 * 40 / 3, "rounds have waited for the thin link"


def machines_may_fail_and_come_back(seed: int) -> None:
    """The last one is silent from second 10 to 25, and nobody is told."""
    merged: list[list[float]] = [[], [], []]
    plan = planned(seed, 3, "30s", "1", f"{LINK};{LINK};{LINK},outage=15s@10s")
    Simulation(plan, on_merge=lambda worker, record, *_: merged[worker].append(record.merged_s)).run()
    assert len([at for at in merged[0] if 12 < at < 24]) > 12, "rounds have waited for it"
    assert len([at for at in merged[2] if at > 26]) > 4, "it is not back"


def nothing_is_lost_when_links_break(seed: int) -> None:
    through(seed, ["a cut"] * 6)


def nor_when_the_server_dies(seed: int) -> None:
    through(seed, ["the server dies"] * 2)


def through(seed: int, changes: list[str]) -> None:
    """A run in which this happens. The audit must find all that each worker has learned in the model, once."""
    run = Weather(seed, sizes=SIZES)
    for change in changes:
        run.go(1)
        for _ in range(run.draw.randrange(100)):
            run.step()  # so that messages are on their way
        run.change(change)
        run.go(0.5)
        run.come_back()
    run.end_with_one_model()
    assert Records.of(run).audited().failures == []


def all_workers_hold_the_same_model(seed: int) -> None:
    result, _ = simulated(seed, 3, "5s", "1,1,3", LINK)
    assert result.global_model is not None
    assert {vector.tobytes() for vector in result.per_worker.vectors} == {result.global_model.parameters.tobytes()}, (
        "their models differ"
    )


def a_loop_learns_what_it_learns_alone(seed: int) -> None:
    """A run of one worker, and the same steps without LOSCAR."""
    plan = planned(seed, 1, "20s", "1", "rtt=1s,rate=1mbit")
    joined, task = Simulation(plan).run(), plan.task
    model = task.make_model(seed)
    start = parameters_to_vector(model.parameters()).detach().clone()
    mine = partition(task.labels(), plan.partition, 1, 0, seed)
    trainer = Trainer(task, model, LoscarSgd(), BatchIterator(task.train, mine, task.batch_size, seed=seed, slot=0))
    for _ in range(joined.per_worker.steps[0]):
        trainer.step()
    alone = parameters_to_vector(model.parameters()).detach()
    away = (torch.from_numpy(joined.per_worker.vectors[0]) - alone).norm() / (alone - start).norm()
    assert away < 0.02, "it has learned something else"


# --- what keeps them ----------------------------------------------------------------------------------------


def overlap(patch: Patch) -> None:
    """Off: training goes on while averages travel."""
    cycle_of = model_sync.make_sync_schedule

    def blocking(*pace: Any) -> SyncSchedule:
        cycle = cycle_of(*pace)
        cycle.overlap_steps = 0
        return cycle

    patch.setattr(model_sync, "make_sync_schedule", blocking)


def copies(patch: Patch) -> None:
    """Off: rounds are answered at once, from what was copied at the last step boundary."""
    patch.setattr(Communicator, "enable_prefetch", lambda *_: None)


def members_aside(patch: Patch) -> None:
    """Off: a worker that holds up the rounds exchanges its progress beside them."""
    patch.setattr(StragglerTable, "demote", lambda *_: False)


def deadlines(patch: Patch) -> None:
    """Off: a round waits for a silent worker for some seconds only."""
    patch.setattr(Member, "deadline_s", lambda *_: math.inf)


def state_of_workers(patch: Patch) -> None:
    """Off: a new server takes the run's state from the workers."""
    hello = WorkerEngine.make_hello
    patch.setattr(WorkerEngine, "make_hello", lambda self: replace(hello(self), position=Position(), digest=0))


def final_round(patch: Patch) -> None:
    """Off: a run ends with a round that carries everything."""
    for module in (plans, machine):
        patch.setattr(module, "FinalRound", SimpleNamespace(DENSE=None))


def delay_correction(patch: Patch) -> None:
    """Off: a merge keeps the steps that were taken while the average travelled."""
    patch.setattr(LoscarSgd, "merge", lambda self, a: merge(MergeKind.OVERWRITE, a.anchor, a.new_anchor, a.sent))


KEPT_BY: dict[Callable[[int], None], Callable[[Patch], object]] = {
    no_machine_waits_for_the_link: overlap,
    nor_for_a_slower_machine: copies,
    one_thin_link_does_not_hold_up_the_others: members_aside,
    machines_may_fail_and_come_back: deadlines,
    nothing_is_lost_when_links_break: no_inclusion,
    nor_when_the_server_dies: state_of_workers,
    all_workers_hold_the_same_model: final_round,
    a_loop_learns_what_it_learns_alone: delay_correction,
}


def is_kept(promise: Callable[[int], None], seed: int) -> bool:
    try:
        promise(seed)
    except (AssertionError, LoscarError):
        return False
    return True


@pytest.mark.parametrize(("promise", "keeper"), KEPT_BY.items(), ids=lambda function: function.__name__)
def test_the_promise_is_kept_but_not_without(promise: Callable[[int], None], keeper: Callable[[Patch], object]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        keeper(patch)
        broken = next((seed for seed in range(MOST_SEEDS) if not is_kept(promise, seed)), None)
    assert broken is not None, f"{MOST_SEEDS} runs kept it without {keeper.__name__}"
    promise(broken)


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["large", "very large"])
@pytest.mark.parametrize("promise", KEPT_BY, ids=lambda function: function.__name__)
def test_guarantee_holds_under_the_memory_policy(
    promise: Callable[[int], None], policy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(globals(), "SIZES", POLICY_SIZES[policy])
    if promise in (nothing_is_lost_when_links_break, nor_when_the_server_dies):
        # The audit does not model the rounding of merges that are staged in bfloat16.
        monkeypatch.setattr(communicator, "empty_bfloat16", lambda size, _: torch.empty(size))
    promise(0)


def test_these_runs_have_the_settings_of_loscar_run() -> None:
    usual = options.read_run_config(build_parser().parse_args(["run"]))
    schedule, simulation = Weather(0), planned(0, 1, "20s", "1", LINK)
    assert replace(schedule.config, seed=usual.seed) == usual
    assert replace(simulation.config, duration_s=None) == usual
