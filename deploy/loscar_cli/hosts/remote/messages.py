"""The requests that the launcher sends to a host's agent, and their replies. Each travels as one line."""

from __future__ import annotations

import base64
import json
import zlib
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from loscar_cli.hosts.remote.workspace import FileStamp, Manifest
from loscar_cli.launch.job_state import JobState

REPLY_PREFIX = "loscar-reply:"

Reply = TypeVar("Reply")


def encode(value: object) -> str:
    """Return a value with dataclasses as compressed JSON. The list of a project's files may have many megabytes."""
    return base64.b64encode(zlib.compress(json.dumps(value, default=vars).encode(), level=3)).decode()


def decode(line: str | bytes) -> Any:
    return json.loads(zlib.decompress(base64.b64decode(line)))


class Request(Generic[Reply]):
    """A request whose reply has the type `Reply`."""


@dataclass
class Ping(Request[None]):
    """Show that the session is still open."""


@dataclass
class JobSpec:
    """What a job installs and runs.

    Attributes:
        loscar_wheel, pip_wheel: File names in `Workspace.wheels`.
        extras: The optional parts of LOSCAR to install, separated by commas.
        requirements, preferences, digest, archives_digest: The project's `Requirements`.
        torch_version: The preferred version of PyTorch.
        torch_index: The user's package index for PyTorch, or None to choose it by the host's GPUs.
        arguments: The options of `loscar join` or `loscar launch`, followed by `--` and the training command.
        run_dir: The run's directory on the launching machine. Its last component is the run's name.
        launched_ns: The launching machine's Unix time at the start of its command, in nanoseconds.
        is_main: Whether the job runs `loscar launch`, and the files that its script writes go back to the launcher.
    """

    loscar_wheel: str
    pip_wheel: str
    extras: str
    requirements: list[str]
    preferences: list[str]
    digest: str
    archives_digest: str
    torch_version: str
    torch_index: str | None
    variables: dict[str, str]
    arguments: list[str]
    run_dir: str
    launched_ns: int
    is_main: bool


@dataclass
class Inventory:
    """What a workspace has. Its `job` is None if there is none, or if it has never got its project.

    Attributes:
        last_run_dir, last_launched_ns: These fields of the latest `JobSpec`, whose job may be gone.
        has_lease: Whether the job has not been asked to stop.
        copied_runs: The names of the runs that it backs up.
    """

    root: str
    python_version: str
    wheels: list[str]
    last_run_dir: str
    last_launched_ns: int
    job: JobSpec | None
    is_job_alive: bool
    has_lease: bool
    copied_runs: list[str]


@dataclass
class Open(Request[Inventory]):
    """Create or migrate the workspace in `directory`, which all further requests concern."""

    directory: str


@dataclass
class ListProject(Request[tuple[Manifest, dict[str, FileStamp]]]):
    """Return the manifest and the result of `Workspace.list_project`, for these `paths` and the originals."""

    paths: list[str]


@dataclass
class Rearrange(Request[str | None]):
    """Carry out a `SyncPlan` apart from its transfers, and return the directory that has the moved paths, if any."""

    manifest: Manifest
    move_aside: list[str] = field(default_factory=list)
    delete: list[str] = field(default_factory=list)


@dataclass
class RunFiles:
    """A launch whose server belongs to the host.

    Attributes:
        statuses: The items of `read_last_statuses`.
        trainings: The contents of its `TRAININGS_FILE`.
        has_ended: The result of `has_launch_ended`.
        is_going_on: Whether the host's job belongs to this launch, and is alive.
        addresses: The contents of `Workspace.addresses` while that job's server listens, and otherwise None.
    """

    paths: list[str]
    num_bytes: int
    statuses: list[tuple[int, str]]
    trainings: dict[str, Any]
    has_ended: bool
    is_going_on: bool
    addresses: dict[str, str] | None


@dataclass
class DescribeRun(Request[RunFiles]):
    name: str


@dataclass
class RemoveRunFiles(Request[None]):
    """Delete these files of a run, and those of its directories that are then empty."""

    name: str
    paths: list[str]


@dataclass
class FreeRunName(Request[str | None]):
    """Let a new run have `name`, and return the new path of an earlier run with that name, if there is one."""

    name: str


@dataclass
class StagedResults:
    """The copies of results in a `directory`, and the results that were `left_out` because they are being written."""

    directory: str
    paths: list[str]
    left_out: list[str]


@dataclass
class StageResults(Request[StagedResults]):
    """Copy the results of the running script, apart from the `known` versions. `RemovePaths` deletes the copies."""

    known: dict[str, FileStamp]


@dataclass
class RunCopy:
    """The last `status` in a run's copy as JSON, and the seconds since that copy and since its server's last answer."""

    status: str
    age_s: float
    silence_s: float


@dataclass
class DescribeCopy(Request[RunCopy | None]):
    name: str


@dataclass
class AdoptCopy(Request[None]):
    """Stop the job, and turn the copy of a run into a paused run of this host, whose results are not fetched yet."""

    name: str


@dataclass
class WorkspaceUse:
    """What one project keeps on a host.

    Attributes:
        job_run: The run of its job, or an empty string without a job.
        device: The description from its installation, or an empty string.
        sizes: The bytes of each of its entries, and of each run in `runs` and `copies`, by relative path.
        checkpoints: The same for the directories with the checkpoints of these runs.
    """

    name: str
    job_run: str
    is_job_alive: bool
    device: str
    sizes: dict[str, int]
    checkpoints: dict[str, int]


@dataclass
class HostUse:
    device: str
    free_bytes: int
    workspaces: list[WorkspaceUse]


@dataclass
class Survey(Request[HostUse]):
    """Describe all workspaces in `directory`. This needs no `Open`."""

    directory: str


@dataclass
class RequireIdleHost(Request[None]):
    """Raise HostError if another project's job is running on the host that the launcher calls `name`."""

    name: str


@dataclass
class RemovePaths(Request[None]):
    """Delete these paths of the workspace in `directory`, unless its job needs them. This needs no `Open`."""

    directory: str
    paths: list[str]


@dataclass
class StartJob(Request[None]):
    """Replace any job by a new one."""

    spec: JobSpec


@dataclass
class RemoveJob(Request[str | None]):
    """Stop the job if there is one, and wait for its exit. Delete its files, or return where they are kept."""

    keeps_files: bool = False


@dataclass
class JobReport:
    """A job's state, and the next `parts` of the requested files in Latin-1."""

    state: JobState
    parts: list[str]
    has_more: bool
    addresses: dict[str, str] | None
    changed_packages: list[str]


@dataclass
class ReadJob(Request[JobReport]):
    """Describe the job without affecting it. `offsets` has the known size of each file to read, by absolute path."""

    offsets: dict[str, int]


@dataclass
class PollJob(ReadJob):
    """Renew the job's lease or `stop` the job, and describe it.

    Attributes:
        route: The join URL and the port of the session's tunnel, if they are new.
        host_states: The files for a main host's server, by absolute path. They are written once it listens.
    """

    stop: bool
    route: tuple[str, int] | None
    host_states: dict[str, Any]
