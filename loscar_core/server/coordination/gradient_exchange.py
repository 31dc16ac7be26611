"""Answers the workers' gradients in a run with drift correction. This exchange is independent of the rounds."""

from __future__ import annotations

from loscar_core.protocol.messages import (
    GradientBlock,
    LogMessage,
)
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.drift import GradientAverager
from loscar_core.server.aggregation.weighting import ContributionWeighting
from loscar_core.server.membership.member import Member
from loscar_core.server.state import ServerState

CORRECTION_STARTED = (
    "drift correction is active, because the workers' gradients differ. Meanwhile, the outer step has no momentum, and "
    "`--aggregation auto` weights all workers equally"
)

CORRECTION_STOPPED = "drift correction pauses until the workers' gradients differ again"


def on_gradient_block(
    server: ServerState,
    gradients: GradientAverager,
    weighting: ContributionWeighting,
    member: Member,
    message: GradientBlock,
) -> None:
    """Store a worker's mean gradient, and reply with the average of its block when that is due."""
    # The average neither includes nor waits for a worker that is idle or diverging.
    training = (m for m in server.members.workers() if m is member or not weighting.work.is_idle(m.name))
    trusted = {m.peer for m in training if not server.is_quarantined(m)}
    if not gradients.add(member.peer, message, awaited_peers=trusted & {m.peer for m in server.members.active()}):
        return
    for peers, reply in gradients.average(message.block, trusted):
        server.emit(fx.SendToPeers(peers, reply))

    # The correction acts only while the gradients differ, and it changes the weights of the updates too.
    if weighting.corrects_drift != gradients.is_correcting:
        weighting.corrects_drift = gradients.is_correcting
        text = CORRECTION_STARTED if gradients.is_correcting else CORRECTION_STOPPED
        server.log(text)
        server.broadcast(LogMessage(text, is_informational=True))
