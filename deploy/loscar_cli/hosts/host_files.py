"""The log and the saved state of a host, through which a later command continues to follow its job."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path

import msgspec

from loscar_cli.run_dir.reader import HOSTS_DIR
from loscar_core.system.atomic_files import write_atomic
from loscar_core.system.claims import claiming
from loscar_core.system.log_rotation import rotate_if_large


class SavedHost(msgspec.Struct):
    """A host's `HostStatus`, followed by what the next command needs in order to follow its job.

    Attributes:
        has_job: Whether the host has a job whose end no command has seen.
        offsets: The sizes of the parts of `Workspace.outputs` that are in the host's log.
    """

    name: str
    state: str = "installing"
    reason: str = ""
    has_job: bool = False
    offsets: list[int] = msgspec.field(default_factory=lambda: [0, 0, 0])


class HostFiles:
    """The files of one host in the run's directory on the launching machine. A full disk must not end the run."""

    def __init__(self, run_dir: Path, name: str) -> None:
        self.log = run_dir / "logs" / f"worker-{name}.log"
        self.saved = SavedHost(name)
        self._saved_file = run_dir / HOSTS_DIR / f"{name}.json"
        with suppress(OSError, msgspec.DecodeError):
            self.saved = msgspec.json.decode(self._saved_file.read_bytes(), type=SavedHost)

    def save(self, **changes: object) -> None:
        self.saved = msgspec.structs.replace(self.saved, **changes)
        with suppress(OSError):
            self._saved_file.parent.mkdir(exist_ok=True)
            write_atomic(self._saved_file, msgspec.json.encode(self.saved))

    def append_to_log(self, outputs: Sequence[bytes]) -> None:
        """Add the next part of each of `Workspace.outputs`."""
        with suppress(OSError):
            self.log.parent.mkdir(exist_ok=True)
            with self.log.open("ab") as file:
                rotate_if_large(self.log)
                file.writelines(outputs)
        self.save(offsets=[offset + len(part) for offset, part in zip(self.saved.offsets, outputs, strict=True)])


def claim_host(run_dir: Path, name: str) -> AbstractContextManager[bool]:
    """Return a context that yields whether no other command follows a host, and that reserves it meanwhile."""
    return claiming(run_dir, f"host {name}")
