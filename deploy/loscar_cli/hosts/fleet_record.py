"""Records where a run's processes are, so that later commands in the project's directory can find them."""

from __future__ import annotations

from pathlib import Path

import msgspec

from loscar_cli.hosts.config import FleetConfig
from loscar_core.project.trainings import find_training_dir, list_trainings
from loscar_core.system.atomic_files import write_atomic
from loscar_core.system.spare_directory import SpareDirectory
from loscar_proto.formats.stored_json import read_stored_json
from loscar_proto.formats.version import record_format
from loscar_proto.migration.directories import require_known_format

FLEET_FILE = "fleet.json"

HOSTS_ROOT = "loscar-hosts"
"""The directory of a host that has the workspaces of all projects."""


class FleetRecord(msgspec.Struct, forbid_unknown_fields=True):
    """The file `FLEET_FILE` in a run's directory.

    Attributes:
        config: All hosts that commands have added to the run. Of passed variables, it has only the names.
        project_id: Distinguishes this project's directory on a host from those of other projects and machines.
        main_host: The host that has the server, or None if the launching machine has it.
        is_active: Whether that host has a job whose end no command has seen yet. Its files are then not fetched.
        has_checkpoint: Whether that host had a checkpoint of the run when its latest job ended.
        copy_key: The value of `COPY_KEY_VARIABLE`, or an empty string if no host keeps a copy of the run.
    """

    config: FleetConfig
    project_id: str
    main_host: str | None
    is_active: bool = False
    has_checkpoint: bool = False
    copy_key: str = ""

    @classmethod
    def read(cls, run_dir: Path) -> FleetRecord | None:
        """Return the record, or None for a run without hosts. Raises UnreadableFileError."""
        require_known_format(run_dir)
        return read_stored_json(run_dir / FLEET_FILE, cls)

    def write(self, run_dir: Path) -> None:
        """Save the record, and keep the hosts that another command has added meanwhile."""
        if (saved := self.read(run_dir)) is not None:
            self.config.hosts = saved.config.hosts | self.config.hosts
        run_dir.mkdir(exist_ok=True)
        record_format(run_dir)
        write_atomic(run_dir / FLEET_FILE, msgspec.json.encode(self))

    def find_workspace(self, name: str) -> str:
        """Return the project's directory on a host. Hosts may share their home, so it has the host's name too."""
        return f"{self.config.hosts[name].directory}/{HOSTS_ROOT}/{self.project_id}-{name}"

    def find_copy_host(self) -> str | None:
        """Return the host that keeps a copy of the run, which is the first one beside the main host, if any."""
        return next((name for name in self.config.hosts if self.copy_key and name != self.main_host), None)


def has_checkpoint(run_dir: Path) -> bool:
    """Return whether a run can continue, from a checkpoint on this machine or on its main host."""
    record = FleetRecord.read(run_dir)
    directories = (find_training_dir(run_dir, number) / "checkpoints" for number in {1, *list_trainings(run_dir)})
    is_here = any(any(path.glob("state-*")) or SpareDirectory(path).find("state-*") for path in directories)
    return is_here or (record is not None and record.has_checkpoint)
