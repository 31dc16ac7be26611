"""Tests how a command's further trainings are distinguished, and when their servers begin."""

from __future__ import annotations

import pytest

from loscar_cli.launch.events import LOCAL, LocalState, Perform, ServeTraining, Tick
from loscar_cli.launch.state_machine import MAX_SERVER_OUTAGE_S, Launch
from loscar_core.errors import ConfigError
from loscar_core.project.script_report import Orders
from loscar_core.project.training_identity import choose_training
from loscar_core.protocol.messages import LeaveReason
from loscar_core.server.status import DepartureStatus, MemberStatus, RunStatus

ORDERS = Orders(training=3, training_keys=["a", "b", "a"])


@pytest.mark.parametrize(
    ("position", "key", "number"), [(1, "a", 1), (1, "b", 2), (2, "a", 3), (4, "a", 4), (2, "", 2), (1, "new", 4)]
)
def test_main_worker_never_gets_the_run_of_another_setting(position: int, key: str, number: int) -> None:
    assert choose_training(position, key, ORDERS, is_main=True) == number


def test_other_worker_with_unknown_arguments_gets_no_finished_model() -> None:
    assert choose_training(3, "own", ORDERS, is_main=False) == 3
    with pytest.raises(ConfigError, match="other arguments"):
        choose_training(1, "own", ORDERS, is_main=False)


def test_further_training_waits_only_for_the_previous_ones_workers_and_not_forever() -> None:
    main = (MemberStatus(name="main"),)
    reasons = {"slow": LeaveReason.FINISHED, "gone": LeaveReason.LEFT, "crashed": LeaveReason.FAILED}
    departures = tuple(DepartureStatus(name=name, reason=reason) for name, reason in reasons.items())
    launch = Launch("run-1", is_local=True)
    launch.on_event(RunStatus(training=1, phase="finished", members=main, departures=departures), 0)
    assert launch.on_event(LocalState(training=2), 1) == [Perform(LOCAL, ServeTraining(2, max_awaited=2))]

    assert not launch.on_event(RunStatus(training=2, phase="waiting", members=main, min_workers=2), 2)
    assert Perform(LOCAL, ServeTraining(2, max_awaited=1)) in launch.on_event(Tick(), 2 + MAX_SERVER_OUTAGE_S)
    assert not launch.on_event(Tick(), 3 + MAX_SERVER_OUTAGE_S)
