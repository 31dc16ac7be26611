"""Sizes with which a model of a few dozen coordinates takes the ways of a large one."""

from __future__ import annotations

from loscar_core.protocol.sizes import Sizes

SMALL = Sizes(
    part=3,
    explicit_part=9,
    unit=2,
    partial_catch_up=10,
    large=7,
    message_bytes=1,
    stream=7,
    least_stream=2,
    saved=4,
    merged=3,
    gathered=3,
)
"""Rounds of many parts, parts of several messages, catch-ups of many slices, and soon of the whole vector; several
rounds that consolidate the model or end a run; merges and copies with steps between their slices."""
