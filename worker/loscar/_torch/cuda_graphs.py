"""Refuses the CUDA graphs that an unchanged script captures by hand, and keeps those of `torch.compile` reusable."""

from __future__ import annotations

import sys

import torch

from loscar._torch.private_api import CUDA_GRAPH_TREES
from loscar_core.errors import ConfigError


def refuse_capture() -> None:
    """Raise ConfigError if the current stream is being captured into a CUDA graph.

    Such a graph holds the addresses that the weights had before joining, and its replays run no Python code, so the
    worker could neither count nor skip their steps. Inductor captures inside of a model's call, and is not affected.
    """
    if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():  # type: ignore[no-untyped-call]
        raise ConfigError("the script captures its training in a CUDA graph, whose steps LOSCAR cannot see").with_hint(
            'replace the capture by torch.compile(model, mode="reduce-overhead"). Or call `loscar.join` before the '
            "capture, and the session's `step` after each replay (docs/training-loop.md)"
        )


def cancel_pending_backward() -> None:
    """Tell Inductor that the latest forward pass will have no backward pass.

    It would otherwise keep that pass's memory, and record a further graph for each following forward pass.
    `cudagraph_mark_step_begin` would not do, because after its first call, Inductor depends on it in every pass.
    """
    trees = sys.modules.get(CUDA_GRAPH_TREES)
    if trees is not None and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        for device_index in range(torch.cuda.device_count()):
            if (manager := trees.get_manager(device_index, create_if_none_exists=False)) is not None:
                manager.set_to_running_backward()
