"""The hooks into `torch.distributed`."""

from __future__ import annotations

from typing import Any

from loscar._hooks.declarations import Feature, Patch

_JOIN = "torch.distributed.algorithms.join:Join"

DESTROY_GROUP = Patch("torch.distributed:destroy_process_group", "Finishes the run while all ranks can take part.")
JOIN_FORWARD = Patch(f"{_JOIN}.notify_join_context", "Shows that the ranks may take unequal steps.")
JOIN_END = Patch(f"{_JOIN}._get_num_nonjoined_procs", "Tells the other ranks that this one has ended.")

UNEVEN_INPUTS = Feature("a `Join` block", (JOIN_END.target,))


def stops_all_ranks(join: Any) -> bool:
    """Return whether a `Join` block ends on all ranks as soon as one has run out of inputs."""
    return bool(join._throw_on_early_termination)
