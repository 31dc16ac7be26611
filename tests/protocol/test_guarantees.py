"""Tests each guarantee with default settings, and that it fails without the mechanism behind it.

The simulations run production code under a virtual clock and set only seeds, machines, links and durations.
docs/development/testing.md lists all guarantees, including those that other tests cover.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.nn.utils import parameters_to_vector

from loscar._sync import model_sync
from loscar._sync.communicator import Communicator
from loscar_cli import options
from loscar_cli.main import build_parser
from loscar_core.errors import LoscarError
from loscar_core.methods.loscar_sgd import LoscarSgd, MergeKind, merge
from loscar_core.protocol import round_plan as plans
from loscar_core.protocol.config import OuterStepMode
from loscar_core.protocol.position import Position
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server.config import ServerLimits
from loscar_core.server.coordination.straggler_table import StragglerTable
from loscar_core.server.membership.member import Member
from loscar_core.worker import state_machine
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_core.worker.sync_schedule import SyncSchedule
from loscar_lab.commands.simulate import simulation_plan
from loscar_lab.simulator.simulator import Simulation, SimulationPlan, SimulationResult
from loscar_lab.tasks.partition import BatchIterator, partition
from loscar_lab.trainer import Trainer
from tests.harness.protocol.audit_records import AuditRecords
from tests.harness.protocol.observed_simulation import ObservedSimulation, SimulatedMerge
from tests.harness.protocol.rules import no_inclusion
from tests.harness.protocol.small_sizes import POLICY_SIZES
from tests.harness.protocol.unstable_links import UnstableLinks

Patch = pytest.MonkeyPatch
MAX_SEEDS = 12
"""Number of runs within which a disabled mechanism must break its guarantee. Usually the first run does."""

LINK = "rtt=200ms,rate=20mbit"

SIZES = TransferSizes()
"""Sizes of all runs in this module. One test replaces them to select another memory policy."""


def make_plan(seed: int, workers: int, duration: str, slowdown: str, links: str) -> SimulationPlan:
    """Return the plan of a simulation with a small model whose steps take 0.1 s."""
    flags = [
        "--task",
        "tests.harness.scripts.tiny_task:Tiny",
        "--step-time",
        "100ms",
        "--seed",
        str(seed),
        "--duration",
        duration,
    ]
    flags += ["--workers", str(workers), "--slowdown", slowdown, "--link", links]
    plan = simulation_plan(build_parser().parse_args(["simulate", *flags]))
    if TransferSizes() == SIZES:
        return plan
    limits = ServerLimits(min_workers=workers, max_workers=workers, worker_timeout_s=60.0)  # the simulator's defaults
    return replace(plan, limits=replace(plan.limits or limits, sizes=SIZES))


def simulate(*plan: Any) -> tuple[SimulationResult, float]:
    """Run a simulation. Return its result and the seconds that workers waited in training rounds."""
    waited_s = 0.0

    def merged(merge: SimulatedMerge) -> None:
        nonlocal waited_s
        waited_s += merge.record.waited_s if merge.record.kind == "train" else 0.0

    return ObservedSimulation(make_plan(*plan), on_merge=merged).run(), waited_s


# --- Guarantees ---------------------------------------------------------------------------------------------


def steps_never_wait_for_the_network(seed: int) -> None:
    """A round takes as long as ten steps."""
    result, waited_s = simulate(seed, 2, "20s", "1", "rtt=1s,rate=1mbit")
    assert result.status.round > 10
    assert waited_s == 0, "training has waited"


def rounds_never_wait_for_a_slow_machine(seed: int) -> None:
    """A step of the last worker takes as long as thirty steps of the others."""
    result, waited_s = simulate(seed, 3, "20s", "1,1,30", LINK)
    assert waited_s == 0
    assert result.workers[2]["steps"] < 10
    assert result.status.round > 5 * result.workers[2]["steps"], "rounds waited for the slow worker's steps"


def slow_link_does_not_delay_other_workers(seed: int) -> None:
    result, waited_s = simulate(seed, 3, "40s", "1", f"{LINK};{LINK};rtt=3s,rate=10kbit")
    assert waited_s == 0
    assert result.status.round > 3 * 40 / 3, "rounds waited for the slow link"


def worker_outage_does_not_stall_rounds(seed: int) -> None:
    """The last worker is unreachable from second 10 to 25, without its connection closing."""
    merged: list[list[float]] = [[], [], []]
    plan = make_plan(seed, 3, "30s", "1", f"{LINK};{LINK};{LINK},outage=15s@10s")
    ObservedSimulation(plan, on_merge=lambda merge: merged[merge.worker].append(merge.record.merged_s)).run()
    assert len([at for at in merged[0] if 12 < at < 24]) > 12, "rounds waited for the unreachable worker"
    assert len([at for at in merged[2] if at > 26]) > 4, "the worker did not rejoin"


def disconnection_loses_no_contributions(seed: int) -> None:
    run_with_faults(seed, ["a cut"] * 6)


def server_crash_counts_nothing_twice(seed: int) -> None:
    run_with_faults(seed, ["the server dies"] * 2)


def run_with_faults(seed: int, changes: list[str]) -> None:
    """Inject the faults in `changes`, and audit that nothing counts twice and only restarts lose any."""
    run = UnstableLinks(seed, sizes=SIZES)
    for change in changes:
        run.run_for(1)
        for _ in range(run.link_rng.randrange(100)):
            run.step()  # Put messages in flight.
        run.change(change)
        run.run_for(0.5)
        run.reconnect_all()
    run.finish_and_check_models()
    assert AuditRecords.from_cluster(run).run_audit().failures == []


def all_workers_hold_the_same_model(seed: int) -> None:
    result, _ = simulate(seed, 3, "5s", "1,1,3", LINK)
    assert result.global_model is not None
    assert {vector.tobytes() for vector in result.vectors} == {result.global_model.parameters.tobytes()}, (
        "the workers' models differ"
    )


def single_worker_matches_plain_training(seed: int) -> None:
    """Compare a run of one worker without the outer step with the same steps without LOSCAR."""
    plan = make_plan(seed, 1, "20s", "1", "rtt=1s,rate=1mbit")
    plan = replace(plan, config=replace(plan.config, outer_step=OuterStepMode.OFF))
    result, task = Simulation(plan).run(), plan.task
    model = task.make_model(seed)
    start = parameters_to_vector(model.parameters()).detach().clone()
    sample_indices = partition(task.labels(), plan.partition, 1, 0, seed)
    trainer = Trainer(
        task, model, LoscarSgd(), BatchIterator(task.train, sample_indices, task.batch_size, seed=seed, slot=0)
    )
    for _ in range(result.workers[0]["steps"]):
        trainer.step()
    alone = parameters_to_vector(model.parameters()).detach()
    relative_error = (torch.from_numpy(result.vectors[0]) - alone).norm() / (alone - start).norm()
    assert relative_error < 0.02, "the model differs from that of plain training"


# --- Disabling the mechanisms -------------------------------------------------------------------------------


def disable_overlap(patch: Patch) -> None:
    """Make training wait for each round."""
    make_schedule = model_sync.make_sync_schedule

    def blocking(*args: Any) -> SyncSchedule:
        schedule = make_schedule(*args)
        schedule.overlap_steps = 0
        return schedule

    patch.setattr(model_sync, "make_sync_schedule", blocking)


def disable_prefetch(patch: Patch) -> None:
    """Make workers contribute only at a step boundary, and not from staged values."""
    patch.setattr(Communicator, "enable_prefetch", lambda *_: None)


def disable_stragglers(patch: Patch) -> None:
    """Keep slow workers in the synchronous rounds."""
    patch.setattr(StragglerTable, "demote_to_straggler", lambda *_, **__: False)


def disable_deadlines(patch: Patch) -> None:
    """Make rounds wait indefinitely for an unresponsive worker."""
    patch.setattr(Member, "deadline_s", lambda *_: math.inf)


def disable_recovery(patch: Patch) -> None:
    """Make workers hide their replicas from a restarted server."""
    hello = WorkerStateMachine.make_hello
    patch.setattr(
        WorkerStateMachine,
        "make_hello",
        lambda self, **options: replace(hello(self, **options), position=Position(), digest=0),
    )


def disable_final_round(patch: Patch) -> None:
    """End the run without a dense final round."""
    for module in (plans, state_machine):
        patch.setattr(module, "FinalRound", SimpleNamespace(DENSE=None))


def disable_delay_correction(patch: Patch) -> None:
    """Make merges discard the overlap steps."""
    patch.setattr(LoscarSgd, "merge", lambda self, a: merge(MergeKind.OVERWRITE, a.replica, a.new_replica, a.sent))


MECHANISMS: dict[Callable[[int], None], Callable[[Patch], object]] = {
    steps_never_wait_for_the_network: disable_overlap,
    rounds_never_wait_for_a_slow_machine: disable_prefetch,
    slow_link_does_not_delay_other_workers: disable_stragglers,
    worker_outage_does_not_stall_rounds: disable_deadlines,
    disconnection_loses_no_contributions: no_inclusion,
    server_crash_counts_nothing_twice: disable_recovery,
    all_workers_hold_the_same_model: disable_final_round,
    single_worker_matches_plain_training: disable_delay_correction,
}


def holds(guarantee: Callable[[int], None], seed: int) -> bool:
    try:
        guarantee(seed)
    except (AssertionError, LoscarError):
        return False
    return True


@pytest.mark.extended
@pytest.mark.parametrize(("guarantee", "disable_mechanism"), MECHANISMS.items(), ids=lambda function: function.__name__)
def test_guarantee_holds_only_with_its_mechanism(
    guarantee: Callable[[int], None], disable_mechanism: Callable[[Patch], object]
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        disable_mechanism(patch)
        failing_seed = next((seed for seed in range(MAX_SEEDS) if not holds(guarantee, seed)), None)
    assert failing_seed is not None, f"{MAX_SEEDS} runs met the guarantee despite {disable_mechanism.__name__}"
    guarantee(failing_seed)


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["large", "very large"])
@pytest.mark.parametrize("guarantee", MECHANISMS, ids=lambda function: function.__name__)
def test_guarantee_holds_under_the_memory_policy(
    guarantee: Callable[[int], None], policy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(globals(), "SIZES", POLICY_SIZES[policy])
    if guarantee is single_worker_matches_plain_training:
        # The run has only a few sweeps, so int4 in its final rounds would change the model by 4% of its training.
        monkeypatch.setattr("loscar_core.protocol.round_plan.MIN_SWEEPS_FOR_INT4_FINAL_LARGE_MODEL", 8)
    guarantee(0)


def test_simulations_use_the_defaults_of_loscar_run() -> None:
    defaults = options.read_run_config(build_parser().parse_args(["run"]))
    schedule, simulation = UnstableLinks(0), make_plan(0, 1, "20s", "1", LINK)
    assert replace(schedule.config, seed=defaults.seed) == defaults
    assert replace(simulation.config, duration_s=None) == defaults
