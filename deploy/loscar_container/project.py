"""A user's project in a container: the files through which containers cooperate, its copies and its requirements."""

from __future__ import annotations

import os
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterable
from functools import partial
from importlib import metadata
from pathlib import Path

from loscar_cli.hosts.file_selection import FileSelection
from loscar_cli.launch.pins import Pins
from loscar_cli.launch.requirements import read_requirements
from loscar_cli.launch.virtual_environment import VirtualEnvironment
from loscar_cli.log_format import announce
from loscar_container.supervisor import Supervisor
from loscar_core.errors import ConfigError, ResourceError
from loscar_core.system.atomic_files import write_atomic
from loscar_proto.rpc.address import LAUNCH_DIR
from loscar_proto.rpc.join_url import JoinUrlIssuer

DEFAULT_RUN_NAME = "loscar"
CURRENT_RUN_FILE = LAUNCH_DIR / "current-run"
"""The file in a project that names the run which `prepare` has selected."""

INCLUDE_VARIABLE = "LOSCAR_INCLUDE"
"""Lists the paths that `--include` would name, separated by commas."""

POLL_INTERVAL_S = 0.2


def wait_for_file(path: Path) -> None:
    """Wait until another container has created `path`."""
    while not path.exists():
        time.sleep(POLL_INTERVAL_S)


def is_empty(directory: Path) -> bool:
    """Return whether a directory has only LOSCAR's own subdirectory and lock files."""
    return all(name.startswith(LAUNCH_DIR.name) for name in os.listdir(directory))


def select_files() -> FileSelection:
    """Return the files of the working directory that a copy or an image gets. Raises ConfigError."""
    included = filter(None, map(str.strip, os.environ.get(INCLUDE_VARIABLE, "").split(",")))
    return FileSelection(list(included), [], INCLUDE_VARIABLE)


def install_beside_torch(command: list[str], run: Callable[[list[str]], int]) -> None:
    """Run `pip install`, which replaces the image's PyTorch only if it must. Raises ConfigError."""
    with tempfile.TemporaryDirectory() as scratch:
        pins = Pins((f"torch=={each.version}" for each in metadata.distributions(name="torch")), Path(scratch))
        if pins.install(command, run):
            raise ConfigError("the project's requirements cannot be installed").with_hint("see pip's error above")
    if pins.dropped:
        announce("The project's requirements have replaced the image's PyTorch.")


class Project:
    """The paths of one run in a project directory, which are laid out as under `loscar launch`.

    Attributes:
        home: The containers' home directory, so that caches outlast them.
        listening_marker: Exists once the server listens and has written `join_url_file`.
        file_list: Names the files that the other workers copy. The main worker writes it before its script starts.
        environment_file: Names the virtual environment with the requirements. It is empty if there are none.
        done_marker: Exists once the worker that runs in `root` has finished.
    """

    def __init__(self, root: Path, run_name: str | None) -> None:
        self.root = root
        self.state_dir = root / LAUNCH_DIR
        self.home = self.state_dir / "home"
        self.join_url_file = self.state_dir / JoinUrlIssuer.URL_FILE
        self.listening_marker = self.state_dir / JoinUrlIssuer.LOCAL_URL_FILE
        self.run_dir = self.state_dir / (run_name or DEFAULT_RUN_NAME)
        self.file_list = self.run_dir / "files"
        self.environment_file = self.run_dir / "environment"
        self.done_marker = self.run_dir / "done"

    def enter(self) -> None:
        """Make the project this process's working directory. Raises ConfigError if it cannot be written."""
        try:
            self.home.mkdir(parents=True, exist_ok=True)
            (self.state_dir / ".gitignore").write_text("*\n")
        except OSError as error:
            raise ConfigError(f"the containers cannot write to LOSCAR_PROJECT: {error.strerror}").with_hint(
                f"let the containers' user (LOSCAR_USER) own the project and its directory {LAUNCH_DIR}"
            ) from None
        os.chdir(self.root)
        os.environ.update(HOME=str(self.home), USER="loscar")  # PyTorch needs a user name for its cache.
        # The compiler loads libraries from its cache, which by default is in /tmp. Docker forbids that on a tmpfs.
        os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", str(self.home / ".cache/torchinductor"))

    def forget_containers(self) -> None:
        """Delete the markers of earlier containers, before all containers start again."""
        for path in (self.listening_marker, self.file_list, self.environment_file, self.done_marker):
            path.unlink(missing_ok=True)

    def share(self, environment: Path | None, files: Iterable[Path]) -> None:
        """Let the other workers start, with `environment` and with copies of `files`, which are relative to `root`."""
        write_atomic(self.environment_file, str(environment or ""))
        write_atomic(self.file_list, b"".join(b"./" + bytes(path) + b"\0" for path in sorted(files)))

    def copy_to(self, directory: Path) -> None:
        """Copy the files of `file_list`, and keep the other files in `directory`. Raises ResourceError."""
        directory.mkdir(parents=True, exist_ok=True)
        pack = ["tar", "-c", "--null", "--no-recursion", "--ignore-failed-read", "-T", str(self.file_list)]
        # A container without capabilities cannot change owners.
        unpack = ["tar", "-x", "--no-same-owner", "--warning=no-timestamp"]
        with tempfile.TemporaryFile(dir=self.state_dir, buffering=0) as archive:
            # The status 1 means that the main worker's script has changed a file meanwhile.
            is_packed = subprocess.call(pack, cwd=self.root, stdout=archive) in (0, 1)
            archive.seek(0)
            if not is_packed or subprocess.call(unpack, cwd=directory, stdin=archive):
                raise ResourceError(f"the project cannot be copied to {directory}")

    def install_requirements(self, supervisor: Supervisor) -> Path | None:
        """Return a virtual environment that adds the project's requirements to the image's, or None if it has none.

        Later runs reuse the environment until the image's packages or the files with the requirements change.

        Raises:
            ConfigError: If the requirements cannot be read or installed.
        """
        requirements = read_requirements(self.root)
        if not requirements.arguments:
            return None

        environment = VirtualEnvironment(
            self.home / "environment",
            inherits_packages=True,
            archives_digest=requirements.archives_digest,
            torch_index=os.environ.get("TORCH_INDEX_URL", ""),
        )
        if not environment.is_current(requirements.digest):
            announce("Installing the project's requirements.")
            pip = Path(sysconfig.get_path("purelib"))
            with environment.updating(requirements.digest):
                command = environment.make_install_command(pip, requirements.arguments)
                # /tmp is in memory, and may be too small for the downloads.
                run = partial(supervisor.run, cwd=self.root, env={**os.environ, "TMPDIR": str(self.home)})
                install_beside_torch(command, run)
        return environment.directory
