"""Replaces functions of PyTorch and of training libraries for a while."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from loscar._torch.private_api import disable_dynamo


class Patches(ExitStack):
    """Replaces functions in the training thread until it is closed.

    Attributes:
        thread_id: The training thread, or None to replace them in all threads.
    """

    thread_id: int | None = None
    is_closed = False

    def replace(self, owner: Any, name: str, handler: Callable[..., Any]) -> None:
        """Make the attribute `name` of `owner` call `handler(original, ...)`."""
        original = getattr(owner, name)
        is_inherited = name not in getattr(owner, "__dict__", {name})

        @functools.wraps(original)
        @disable_dynamo(recursive=False)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if self.is_closed or self.thread_id not in (None, threading.get_ident()):
                return original(*args, **kwargs)
            return handler(original, *args, **kwargs)

        setattr(owner, name, wrapper)

        @self.callback
        def restore() -> None:
            if getattr(owner, name) is not wrapper:  # A later patch calls this one.
                return
            if is_inherited:
                delattr(owner, name)
            else:
                setattr(owner, name, original)

    def close(self) -> None:
        self.is_closed = True
        super().close()
