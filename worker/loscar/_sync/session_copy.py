"""What a copy of a session is."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NoReturn

from loscar_core.errors import SessionFailedError


@dataclass(frozen=True, slots=True)
class DetachedSession:
    """What a session was when it was copied or pickled, as libraries do with the callbacks of a trained model.

    It has no connection and no model, and takes part in no run.

    Attributes:
        name, run_name, steps, round, progress, finished: see `Session`.
    """

    name: str
    run_name: str
    steps: int
    round: int
    progress: float | None
    finished: bool

    @property
    def should_stop(self) -> bool:
        return self.finished

    def step(self, *_: Any, **__: Any) -> NoReturn:
        """Raises SessionFailedError: join again to train on."""
        raise SessionFailedError(f"this is a copy of {self.name}'s session, which takes part in no run: join again")

    def close(self, *_: Any) -> None:
        """There is nothing to leave."""
