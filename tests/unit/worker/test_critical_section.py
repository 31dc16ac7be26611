"""Tests of the marks that make a script postpone a signal."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

import pytest

from loscar._attach.splitting.splitter import Splitter
from loscar._sync.model_sync import ModelSync
from loscar._sync.server_group import ServerGroup
from loscar._sync.splitting.work_splitting import WorkSplitter
from loscar._sync.training_stats import TrainingStats
from loscar_core.system.critical_section import critical_section, is_in_critical_section


class Probe:
    """Stands in for `self`, and raises LookupError with the answer that a signal would get at its first use."""

    def __getattr__(self, name: str) -> None:
        raise LookupError(is_in_critical_section(sys._getframe()))


@pytest.mark.parametrize(
    ("method", "is_critical"),
    [
        (ModelSync.advance, True),
        (ServerGroup.advance, True),
        (WorkSplitter.complete_step, True),
        (Splitter.finish, True),
        (vars(TrainingStats)["progress"].fget, True),
        (lambda script: script.train(), False),
    ],
)
def test_signal_is_postponed_only_in_merges_and_under_locks(method: Callable[[Any], object], is_critical: bool) -> None:
    with pytest.raises(LookupError, match=str(is_critical)):
        method(Probe())


def test_wait_within_a_critical_section_can_be_interrupted() -> None:
    answers = {}

    def record(frame: FrameType, *_: object) -> None:
        answers[frame.f_code.co_name] = is_in_critical_section(frame)

    @critical_section
    def merge() -> None:
        condition = threading.Condition()
        with condition:
            condition.wait(0)

    sys.setprofile(record)
    try:
        merge()
    finally:
        sys.setprofile(None)
    assert (answers["merge"], answers["wait"]) == (True, False)
