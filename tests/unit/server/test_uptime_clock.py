"""Tests of the clock that the server uses for deadlines."""

from __future__ import annotations

import time

import pytest

from loscar_server.service import UptimeClock


def test_uptime_clock_ignores_time_while_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    clock = UptimeClock()
    readings = []
    for passed in (1.0, 1.0, 3600.0, 1.0, 0.0):  # The machine sleeps for an hour.
        now += passed
        readings.append(clock() - 1000.0)
    assert readings == [1.0, 2.0, 2.0, 3.0, 3.0]
