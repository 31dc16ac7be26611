"""The placeholder that results from copying or pickling a session."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NoReturn

from loscar_core.errors import SessionFailedError


@dataclass(frozen=True, slots=True)
class PickledSessionStub:
    """A few properties of a `Session` at the time it was copied or pickled, without its connection or model.

    Training libraries copy and pickle their callbacks, which may hold a session.
    """

    name: str
    steps: int
    round: int
    progress: float | None
    finished: bool

    def step(self, *_: Any, **__: Any) -> NoReturn:
        """Raise SessionFailedError, because a copy cannot take part in the run."""
        raise SessionFailedError(f"this is a copy of {self.name}'s session, which takes part in no run: join again")

    def close(self, *_: Any) -> None:
        """Do nothing, because a copy has no connection."""
