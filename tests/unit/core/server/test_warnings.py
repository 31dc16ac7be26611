"""Tests of how long a warning or a notice stays in a run's status."""

from __future__ import annotations

from loscar_cli.monitor.status_text import format_headline, format_member_cells, format_progress
from loscar_core.errors import ConfigError
from loscar_core.protocol.messages import Heartbeat, WorkerReport
from loscar_core.server.accounting import MAX_WARNINGS
from loscar_core.server.status_builder import build_status
from loscar_core.split_work.micro_batches import TICKS_PER_STEP, MicroBatchReport
from tests.harness.protocol.scripted_server import ScriptedServer


def shown(server: ScriptedServer) -> tuple[str, ...]:
    return build_status(server.machine, server.now).warnings


def test_warning_about_identical_batches_lasts_while_both_processes_take_part() -> None:
    server = ScriptedServer().start(1, 2)
    for peer in (1, 2):
        server.send(peer, Heartbeat(timestamp_ns=0, round=0, report=WorkerReport(batch_fingerprint=7)))
    (warning,) = shown(server)
    server.drop(1)
    assert shown(server) == ()
    server.hello(3, "w1")
    assert shown(server) == (warning,)
    server.hello(4, "w1", incarnation=b"restarted worker")
    assert shown(server) == ()


def test_warning_about_a_stopped_worker_ends_for_good_when_it_returns() -> None:
    server = ScriptedServer().start(1, 2)
    server.machine.reject(2, ConfigError("its data differs"), server.now)
    assert shown(server) == ("worker w2 was stopped: its data differs",)
    server.hello(3, "w2")
    server.drop(3)
    assert shown(server) == ()


def test_checkpoint_keeps_facts_but_no_conditions() -> None:
    server = ScriptedServer().start(1)
    server.machine.warn_while(lambda: True, "a condition")
    server.machine.warn("a fact")
    *_, saved = server.machine.iter_saved_state()
    assert shown(server) == ("a fact", "a condition")
    assert saved.account.warnings == ("a fact",)


def test_condition_is_replaced_within_its_topic_but_not_by_ended_conditions() -> None:
    server = ScriptedServer()
    for text in ("needs 3 s", "needs 4 s"):
        server.machine.warn_while(lambda: True, text, topic="link")
    for number in range(2 * MAX_WARNINGS):
        server.machine.warn_while(lambda: False, str(number))
    assert shown(server) == ("needs 4 s",)


def test_worker_is_shown_as_catching_up_until_it_reaches_the_run() -> None:
    server = ScriptedServer(config={"split_work": True}).start(1)
    done = ((0, 100 * TICKS_PER_STEP),)
    for step in (40, 100):
        loop = MicroBatchReport(
            1, position=step * TICKS_PER_STEP, empty=done, compute_s=1.0, num_timed=1, is_early=True
        )
        server.send(1, Heartbeat(timestamp_ns=0, round=0, report=WorkerReport(), micro_batches=loop))
        status = build_status(server.machine, server.now)
        views = (
            format_progress(status),
            format_headline(status)["workers"],
            format_member_cells(*status.members, status),
        )
        assert ["catching up" in view for view in views] == [step < 100] * 3
