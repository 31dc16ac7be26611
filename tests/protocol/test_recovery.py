"""Tests the invariants in random schedules with server crashes, and that disabling a protocol rule violates them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from loscar_core.errors import LoscarError
from loscar_core.selection.selectors import SelectionKind
from tests.harness.protocol.random_schedules import DEFAULTS, RandomSchedule
from tests.harness.protocol.rules import ATTACKERS, MINORITY_COMMITS, RULES, TRAINING_MUTATIONS
from tests.harness.protocol.small_sizes import SMALL

DEATHS = {
    "default settings": replace(DEFAULTS, kill=0.001, crash=0.0005, saves=0.003),
    "split work": replace(DEFAULTS, script_steps=60, kill=0.002, saves=0.002),
    "top-k joiners": replace(DEFAULTS, script_steps=60, kill=0.001, saves=0.002, joiners=1, top_k_joiners=True),
    "kills": RandomSchedule(cut=0.004, kill=0.0012, kills=6),
    "late workers": RandomSchedule(cut=0.004, kill=0.0015, kills=6, late=True, deadlines=True, slow=True),
    "late workers and disks": replace(DEFAULTS, kill=0.002, kills=6, crash=0.0005, saves=0.003, late=True),
    "late workers with split work": replace(DEFAULTS, script_steps=60, kill=0.002, saves=0.002, late=True),
    "kills after rounds that few have heard of": MINORITY_COMMITS,
    "kills and crashes": RandomSchedule(cut=0.003, kill=0.001, crash=0.001, kills=4),
    "stale servers": RandomSchedule(cut=0.004, kill=0.0012, kills=6, zombies=True, late=True),
    "most workers are restarted": RandomSchedule(cut=0.003, kill=0.001, kills=4, zombies=True, restarts=0.002),
    "resumed from disks": RandomSchedule(cut=0.003, kill=0.001, crash=0.001, saves=0.003),
    "disks and stale servers": RandomSchedule(cut=0.003, kill=0.001, kills=4, saves=0.003, zombies=True),
    "replays": RandomSchedule(cut=0.004, kill=0.001, replays=0.01),
    "clock jumps": RandomSchedule(cut=0.002, kill=0.0005, jumps=0.001, deadlines=True),
    "deadlines and kills": RandomSchedule(cut=0.003, kill=0.001, deadlines=True, slow=True, backlog=2),
    "dense rounds": RandomSchedule(cut=0.004, kill=0.001, crash=0.001, density=(1.0,)),
    "stops": RandomSchedule(cut=0.003, kill=0.001, stops=True),
    "malicious workers": replace(ATTACKERS, kill=0.0007, kills=3),
    "a worker asks for the end": RandomSchedule(cut=0.003, kill=0.001, crash=0.0005, worker_requests_stop=True),
    "topk": RandomSchedule(
        cut=0.003, kill=0.001, crash=0.001, zombies=True, replays=0.01, selections=(SelectionKind.TOPK,)
    ),
}
SEEDS = (range(1), pytest.param(range(1, 6), marks=pytest.mark.slow))
MAX_SEEDS = 60
"""Number of schedules within which a disabled rule must cause a violation. The rarest case needs about 40."""


@pytest.mark.extended
@pytest.mark.parametrize("seeds", SEEDS, ids=str)
@pytest.mark.parametrize("name", DEATHS)
def test_invariants_hold_when_servers_crash(name: str, seeds: range) -> None:
    for seed in seeds:
        DEATHS[name].run(seed)


@pytest.mark.extended
def test_new_server_does_not_judge_a_worker_without_a_loss_by_one_update_of_another() -> None:
    """The other worker's first update holds only quantization errors, although it reports steps."""
    cluster = DEATHS["split work"].run(10_018)
    assert not any("may be diverging" in str(event) for event in cluster.events)


FAST_LARGE_MODEL_CASES = ["dense rounds", "stops"]


@pytest.mark.extended
@pytest.mark.parametrize(
    "name",
    [
        *FAST_LARGE_MODEL_CASES,
        *(pytest.param(n, marks=pytest.mark.slow) for n in DEATHS if n not in FAST_LARGE_MODEL_CASES),
    ],
)
def test_invariants_hold_when_servers_of_a_large_model_crash(name: str) -> None:
    """The end of the run takes several rounds, and snapshots have many chunks."""
    for seed in range(3):
        replace(DEATHS[name], sizes=SMALL).run(seed)


def violates(chaos: RandomSchedule, seed: int) -> bool:
    try:
        chaos.run(seed)
    except (AssertionError, LoscarError):
        return True
    return False


@pytest.mark.slow
@pytest.mark.timeout(10 * MAX_SEEDS)
@pytest.mark.parametrize("rule", [*RULES, *TRAINING_MUTATIONS])
def test_disabling_a_rule_violates_an_invariant(rule: str) -> None:
    """The same schedule passes with the rule enabled."""
    with pytest.MonkeyPatch.context() as patch:
        chaos = (RULES | TRAINING_MUTATIONS)[rule](patch)
        failing_seed = next((seed for seed in range(MAX_SEEDS) if violates(chaos, seed)), None)
    assert failing_seed is not None, f"{MAX_SEEDS} schedules passed without {rule}"
    chaos.run(failing_seed)
