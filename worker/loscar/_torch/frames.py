"""Walks the call stack, from which the worker learns where in a script a call comes from."""

from __future__ import annotations

from collections.abc import Iterator
from types import FrameType


def iter_frames(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and its callers. `traceback.walk_stack` would also decode their line numbers, which is slow."""
    while frame is not None:
        yield frame
        frame = frame.f_back
