"""States and progress that arrive in pieces: what is asked for anew, broken off, or made up."""

from __future__ import annotations

from dataclasses import replace

import pytest
from cluster import cluster_of
from scripted_server import Desk
from test_unconfirmed_run import claimed

from loscar_core.protocol.messages import SnapshotChunk, SnapshotKind, SnapshotRequest
from loscar_core.protocol.replica import state_checksum
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import SelectionKind


def test_a_worker_does_not_claim_a_model_that_has_given_way() -> None:
    run = cluster_of(2, sizes=Sizes(snapshot_chunk_size=20, max_snapshot_growth=1), density=0.2)
    other = run.workers[1]
    other.live = other.live + 1
    other.engine.anchor = type(other.engine.anchor).initial(other.live.copy(), other.statistics)
    own = other.engine.make_hello().vector_checksum
    run.connect_all()
    run.run(
        until=lambda: (
            other.engine.snapshot_receiver.incoming is not None and other.engine.snapshot_receiver.incoming.filled == 20
        )
    )
    assert other.engine.make_hello().vector_checksum != own


@pytest.mark.parametrize(
    ("kind", "selection"),
    [
        (RoundKind.FINAL, SelectionKind.RANGE),
        (RoundKind.FULL_SYNC, SelectionKind.RANGE),
        (RoundKind.END, SelectionKind.ALL),
    ],
)
def test_rounds_with_which_a_run_could_never_end_are_left_out(kind: RoundKind, selection: SelectionKind) -> None:
    """Whoever says that there were some: nobody is refused for it, since all might say the same."""
    old = Desk(dimension=100).start(1, 2, 3)
    for _ in range(5):
        for peer in (1, 2, 3):
            old.contribute(peer)
    state = old.machine.replica
    assert state is not None
    offer = state.snapshot_header(old.machine.config, 1.0, 32)
    *before, last = offer.recent_rounds
    plan = replace(last.plan, kind=kind, selection=selection, count=1)
    told = {"recent_rounds": (*before, replace(last, plan=plan))}
    held = claimed(old) | {"vector_checksum": state_checksum(state.vector, state.buffers)} | told
    new = Desk(dimension=100)
    for peer in (1, 2, 3):
        new.hello(peer, **held)
    donor = next(peer for peer in (1, 2, 3) if new.last(peer, SnapshotRequest))
    new.send(donor, replace(offer, **told))
    new.send(donor, SnapshotChunk(SnapshotKind.ANCHOR, 0, 100, state.vector.tobytes()))
    new.ready(1, 2, 3)
    new.tick(new.now + 10)
    assert not new.closed
    assert new.machine.open_round is not None
    assert new.machine.open_round.plan.kind is RoundKind.TRAIN
