"""Tests of incomplete snapshot transfers and of snapshots with an impossible history."""

from __future__ import annotations

from dataclasses import replace

import pytest

from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.global_model_replica import state_checksum
from loscar_core.protocol.messages import SnapshotRequest
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from tests.harness.protocol.cluster import make_cluster
from tests.harness.protocol.recovery_scenarios import replica_report
from tests.harness.protocol.scripted_server import ScriptedServer


def test_worker_does_not_report_the_checksum_of_a_partly_overwritten_model() -> None:
    run = make_cluster(2, sizes=TransferSizes(snapshot_chunk_size=20, max_snapshot_growth=1), density=0.2)
    other = run.workers[1]
    other.live = other.live + 1
    other.engine.replica = type(other.engine.replica).initial(other.live.copy(), other.buffers)
    initial_checksum = other.engine.make_hello().vector_checksum
    run.connect_all()
    run.run(until=lambda: other.engine.snapshot is not None and other.engine.snapshot.offset == 20)
    assert other.engine.make_hello().vector_checksum != initial_checksum


@pytest.mark.parametrize(
    ("kind", "selection"),
    [(RoundKind.FINAL, SelectionKind.RANGE), (RoundKind.END, SelectionKind.ALL)],
)
def test_recovery_rejects_history_that_would_prevent_the_run_from_ending(
    kind: RoundKind, selection: SelectionKind
) -> None:
    old = ScriptedServer(num_parameters=100).start(1, 2, 3)
    for _ in range(5):
        for peer in (1, 2, 3):
            old.contribute(peer)
    state = old.machine.replica
    assert state is not None
    header = state.snapshot_header(old.machine.config, 1.0, 32)
    *before, last = header.recent_rounds
    plan = replace(last.plan, kind=kind, selection=selection, count=1)
    forged = {"recent_rounds": (*before, replace(last, plan=plan))}
    report = replica_report(old) | {"vector_checksum": state_checksum(state.vector, state.buffers)} | forged
    new = ScriptedServer(num_parameters=100)
    for peer in (1, 2, 3):
        new.hello(peer, **report)
    new.wait_for_start_delay()
    donor = next(peer for peer in (1, 2, 3) if new.last(peer, SnapshotRequest))
    new.send(donor, replace(header, **forged))
    assert isinstance(new.error(donor), MalformedMessageError)
