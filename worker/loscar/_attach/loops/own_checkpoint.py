"""Finds the step at which a plain loop starts if the script has loaded a checkpoint of its own."""

from __future__ import annotations

from torch.optim import Optimizer

from loscar._attach.model_discovery import has_stepped
from loscar._attach.splitting.local_state import POSITION_KEY
from loscar._sync.splitting.work_splitting import cannot_split_error


def find_first_step(optimizer: Optimizer, start_id: str) -> int:
    """Return the step that the optimizer's loaded state shows, or 0. Raises ConfigError if another run has saved it."""
    saved_id, _, step = optimizer.param_groups[0].get(POSITION_KEY, "").partition(":")
    if saved_id == start_id:
        return int(step)
    if has_stepped(optimizer):
        raise cannot_split_error(
            "it resumes from a checkpoint that this run did not write, so its step is unknown",
            "start the script from its first step with a new optimizer, and it will skip forward",
        )
    return 0
