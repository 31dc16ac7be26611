"""Refuses the CUDA graphs that an unchanged script captures by hand."""

from __future__ import annotations

import torch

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
