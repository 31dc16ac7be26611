"""The clock of the server's deadlines."""

from __future__ import annotations

import time

import pytest

from loscar_server.clock import UptimeClock


def test_time_in_which_the_process_stood_still_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    clock = UptimeClock()
    read = []
    for passed in (1.0, 1.0, 3600.0, 1.0, 0.0):  # the machine was asleep for an hour
        now += passed
        read.append(clock() - 1000.0)
    assert read == [1.0, 2.0, 2.0, 3.0, 3.0]
