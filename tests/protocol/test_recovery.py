"""Random schedules in which servers die; and that the test notices when a rule is switched off."""

from __future__ import annotations

from dataclasses import replace

import pytest
from random_schedules import DEFAULTS, Chaos
from rules import BARELY, MISTAKES, RESTARTS, RULES, TRAITORS
from small_sizes import SMALL
from unstable_links import Links

from loscar_core.errors import LoscarError
from loscar_core.selection.selectors import SelectionKind

DEATHS = {
    "default settings": replace(DEFAULTS, kill=0.001, crash=0.0005, saves=0.003),
    "kills": Chaos(cut=0.004, kill=0.0012, kills=6),
    "kills after rounds that few have heard of": BARELY,
    "kills and crashes": Chaos(cut=0.003, kill=0.001, crash=0.001, kills=4),
    "stale servers": Chaos(cut=0.004, kill=0.0012, kills=6, zombies=True),
    "standby": Chaos(cut=0.003, kill=0.001, kills=4, standby=True),
    "stale servers and a standby": Chaos(cut=0.003, kill=0.001, kills=4, standby=True, zombies=True),
    "most workers are restarted": Chaos(cut=0.003, kill=0.001, kills=4, standby=True, zombies=True, restarts=0.002),
    "most are restarted after a move": RESTARTS,
    "resumed from disks": Chaos(cut=0.003, kill=0.001, crash=0.001, saves=0.003),
    "disks at two addresses": Chaos(cut=0.003, kill=0.001, kills=4, saves=0.003, standby=True, zombies=True),
    "replays": Chaos(cut=0.004, kill=0.001, replays=0.01),
    "clock jumps": Chaos(cut=0.002, kill=0.0005, jumps=0.001, deadlines=True),
    "deadlines and kills": Chaos(cut=0.003, kill=0.001, deadlines=True, slow=True, backlog=2),
    "dense rounds": Chaos(cut=0.004, kill=0.001, crash=0.001, limits={"full_sync_fraction": 0.3}),
    "stops": Chaos(cut=0.003, kill=0.001, stops=True),
    "traitors": replace(TRAITORS, kill=0.0007, kills=3),
    "a worker asks for the end": Chaos(cut=0.003, kill=0.001, crash=0.0005, asks=True),
    "topk": Chaos(cut=0.003, kill=0.001, crash=0.001, zombies=True, replays=0.01, selections=(SelectionKind.TOPK,)),
}
SEEDS = (range(1), pytest.param(range(1, 16), marks=pytest.mark.slow))
MOST_SEEDS = 60
"""A rule that is switched off is noticed within so many schedules; the rarest take some 40."""


@pytest.mark.parametrize("seeds", SEEDS, ids=str)
@pytest.mark.parametrize("name", DEATHS)
def test_everything_adds_up_when_servers_die(name: str, seeds: range) -> None:
    for seed in seeds:
        DEATHS[name].run(seed)


LARGE = ["dense rounds", "stops"]


@pytest.mark.parametrize("name", [*LARGE, *(pytest.param(n, marks=pytest.mark.slow) for n in DEATHS if n not in LARGE)])
def test_everything_adds_up_when_servers_of_a_large_model_die(name: str) -> None:
    """Its consolidations and its end take several rounds, and returning workers get it in many slices."""
    for seed in range(3):
        replace(DEATHS[name], sizes=SMALL).run(seed)


def violates(chaos: Chaos | Links, seed: int) -> bool:
    try:
        chaos.run(seed)
    except (AssertionError, LoscarError):
        return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize("rule", [*RULES, *MISTAKES])
def test_without_the_rule_a_schedule_goes_wrong(rule: str) -> None:
    """And with it, the same schedule does not."""
    with pytest.MonkeyPatch.context() as patch:
        chaos = (RULES | MISTAKES)[rule](patch)
        found = next((seed for seed in range(MOST_SEEDS) if violates(chaos, seed)), None)
    assert found is not None, f"{MOST_SEEDS} schedules went well without {rule}"
    chaos.run(found)
