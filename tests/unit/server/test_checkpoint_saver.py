"""Tests of checkpoints that are due while the model is torn."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from loscar_core.server.membership.member import CallerIdentity
from loscar_server import checkpoint_saver
from loscar_server.checkpoint import CheckpointStore
from tests.harness.protocol.scripted_server import ScriptedServer
from tests.harness.protocol.small_sizes import POLICY_SIZES


def test_checkpoint_and_its_warning_wait_for_the_end_of_a_sweep(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(checkpoint_saver, "MAX_QUIET_DELAY_S", 0.0)
    config = {"split_work": True, "selection": None, "local_steps": None}
    server = ScriptedServer(num_parameters=32, config=config, limits={"min_workers": 1}, sizes=POLICY_SIZES["large"])
    server.hello(1)
    server.member(1).caller = CallerIdentity("127.0.0.1")
    server.send_initial_model(1)
    server.ready(1)
    store = CheckpointStore(tmp_path)
    saver = checkpoint_saver.CheckpointSaver(store, server.machine, interval_s=60.0)
    seen = []
    for run_steps in (5, 10):
        server.send(1, server.contribution(run_steps=run_steps, update_steps=10, total_steps=10))
        asyncio.run(saver.save())
        (warning,) = caplog.records
        seen.append((len(store.list_paths()), server.machine.checkpoint_step, warning.applies()))
    store.close()
    assert seen == [(0, 0, True), (1, 10, False)]
