"""Creates event loops: uvloop's if it is installed, and otherwise asyncio's own, as on Windows.

asyncio's loop on Windows has neither `add_reader` nor `add_signal_handler`, so workers and clients must not use them.
"""

from __future__ import annotations

__all__ = ["new_event_loop", "run"]

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio import new_event_loop, run
else:
    try:
        from uvloop import new_event_loop, run
    except ImportError:
        from asyncio import new_event_loop, run
