"""Places a script in the run if it has loaded a checkpoint of its own.

A checkpoint that a plain loop has saved in this run is labeled with its step. Any other checkpoint is the state from
which the run begins, so the loop's steps count from there. The server compares a checksum of that state, because
machines with different checkpoints would mean different batches and rates by the same step.
"""

from __future__ import annotations

from hashlib import blake2b
from heapq import nsmallest
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from loscar._attach.splitting.local_state import POSITION_KEY
from loscar._hooks.optimizer import parameters_of
from loscar._hooks.tensors import iter_tensors
from loscar._torch.sharding import is_sharded
from loscar_core.split_work.script_comparison import NO_STATE, OWN_STATE, STATE_SETTING_PREFIX

NUM_HASHED_PARAMETERS, NUM_HASHED_VALUES = 8, 1024
"""Checkpoints store the checksum, so a change of these numbers needs a new format."""


def find_first_step(optimizer: Optimizer, start_id: str) -> int:
    """Return the step of this run at which a plain loop has saved the loaded state, or 0 if it is from elsewhere."""
    group = optimizer.param_groups[0]
    saved_id, _, step = group.get(POSITION_KEY, "").partition(":")
    if saved_id == start_id:
        return int(step)
    group.pop(POSITION_KEY, None)  # A script that pickles its optimizer would save the other run's label again.
    return 0


def describe_loaded_state(first_step: int, checksum: str, *, is_plain_loop: bool) -> dict[str, str]:
    """Return the setting that all scripts which start at `first_step` must share.

    Args:
        checksum: The result of `digest_optimizer_state`, or an empty string if the optimizer was new.
    """
    if is_plain_loop and first_step:
        value = OWN_STATE  # Each machine saves the state of its own optimizer.
    elif is_plain_loop or first_step:
        value = checksum or NO_STATE
    else:
        value = NO_STATE  # A trainer that resumes also restores its step.
    return {f"{STATE_SETTING_PREFIX}{first_step}": value}


def digest_optimizer_state(optimizer: Optimizer) -> str:
    """Return a checksum of the state of the smallest parameters. All ranks of a worker must call this function.

    Loading converts a state to its parameter's dtype, so the values are rounded to bfloat16 on all machines.
    """
    with_state = (parameter for parameter in parameters_of(optimizer) if optimizer.state.get(parameter))
    digest = blake2b(digest_size=4)
    tensor: Any
    for parameter in nsmallest(NUM_HASHED_PARAMETERS, with_state, key=Tensor.numel):
        for tensor in iter_tensors(optimizer.state[parameter]):
            values = tensor.full_tensor() if is_sharded(tensor) else tensor
            if type(values) is Tensor:  # A quantized tensor supports only a few operations.
                sample = values.detach().real.flatten()[:: 1 + values.numel() // NUM_HASHED_VALUES]
                digest.update(repr(sample.to("cpu", torch.bfloat16).tolist()).encode())
    return digest.hexdigest()
