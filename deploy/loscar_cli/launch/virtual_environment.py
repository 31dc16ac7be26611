"""The cached virtual environment of a user's project, in a container or on a remote host.

This module also runs on hosts that do not have LOSCAR yet, so it imports only the standard library.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import site
import sys
import venv
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import metadata
from pathlib import Path

RUN_MODULE = """
import sys
sys.path = [entry for entry in sys.path if entry]
import runpy
runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
"""
"""Acts as `python -m`, but the user's files in the working directory cannot hide a library. `-P` needs Python 3.11."""

INHERIT_LINE = (
    "import site, sys; site.addsitedir({!a}); [sys.modules.pop(name) for name, module in list(sys.modules.items())"
    " if 'Namespace' in type(getattr(module, '__loader__', None)).__name__]\n"
)
"""Adds a directory of packages. An old package there may bind a namespace such as `google` to that directory alone."""

REQUIRED_VERSION = re.compile(r"([\w.-]+) *(?:\[.*?\])? *(\(?[<>=!~](?!.*\bextra\b).*)")
"""A package's dependency that has a version, and that no extra enables."""


class VirtualEnvironment:
    """An environment for the running interpreter. Only one process may update it at a time.

    New requirements are added to the existing environment, which saves installing PyTorch again. It is replaced only if
    the interpreter, the inherited packages, PyTorch's index or a local wheel has changed.

    Args:
        inherits_packages: Whether it also sees the running interpreter's packages, even those of a virtual environment.
        torch_index: URL of a further package index with a build of PyTorch, or an empty string.
        archives_digest: A digest of the local wheels among the requirements.
    """

    def __init__(self, directory: Path, *, inherits_packages: bool, torch_index: str, archives_digest: str) -> None:
        self.directory = directory
        self.torch_index = torch_index
        site_directories = {site.getusersitepackages(), *site.getsitepackages()} if inherits_packages else set()
        self._inherited = [entry for entry in sys.path if entry in site_directories]
        packages = sorted(path.name for entry in self._inherited for path in Path(entry).glob("*-info"))
        self._base = ascii([sys.executable, sys.version, torch_index, archives_digest, packages])

    def is_current(self, digest: str) -> bool:
        """Return whether an update with this digest of the requirements has completed."""
        return self._has_stamp("base", self._base) and self._has_stamp("installed", digest)

    @contextmanager
    def updating(self, digest: str) -> Iterator[None]:
        """Create the environment if needed, and record `digest` once the block has installed the requirements.

        If the block raises an error, a new environment is deleted, because it may have filled the disk.
        """
        is_new = not self._has_stamp("base", self._base)
        try:
            if is_new:
                venv.create(self.directory, clear=True, symlinks=True)
            lines = (INHERIT_LINE.format(entry) for entry in self._inherited)
            (self._packages / "inherited.pth").write_text("".join(lines))
            (self.directory / "installed").unlink(missing_ok=True)
            yield
            (self.directory / "base").write_text(self._base)
            (self.directory / "installed").write_text(digest)
        except BaseException:
            if is_new:
                shutil.rmtree(self.directory, ignore_errors=True)
            raise

    def make_install_command(self, pip: Path, arguments: Sequence[str]) -> list[str]:
        """Return `pip install ARGUMENTS` for this environment. `pip` is a wheel or a directory that contains pip."""
        command = [f"{self.directory}/bin/python", f"{pip}/pip/__pip-runner__.py" if pip.is_dir() else f"{pip}/pip"]
        command += ["install", "--disable-pip-version-check", "--no-input", "--no-user", *arguments]
        if not self.torch_index:
            return command
        # An index line in the project's requirements removes all indexes that pip has read before it.
        (indexes := self.directory / "indexes.txt").write_text(f"--extra-index-url {shlex.quote(self.torch_index)}")
        return [*command, "--requirement", str(indexes)]

    def find_version(self, name: str) -> str:
        """Return the version of a package that this environment has or inherits, or an empty string."""
        found = metadata.distributions(name=name, path=[str(self._packages), *self._inherited])
        return next((distribution.version for distribution in found), "")

    def list_required_versions(self) -> list[str]:
        """Return constraints with the versions that this environment's own packages need, apart from LOSCAR."""
        distributions = metadata.distributions(path=[str(self._packages)])
        lines = (line for each in distributions if each.name != "loscar" for line in each.requires or ())
        return sorted({match[1] + match[2] for match in map(REQUIRED_VERSION.fullmatch, lines) if match})

    @property
    def _packages(self) -> Path:
        return next(self.directory.glob("lib/*/site-packages"))

    def _has_stamp(self, name: str, text: str) -> bool:
        file = self.directory / name
        return file.exists() and file.read_text() == text


def activate(directory: Path) -> str:
    """Let the programs that this process starts use the environment in `directory`, and return its interpreter."""
    python = f"{directory}/bin/python"
    os.environ["PATH"] = os.pathsep.join([f"{directory}/bin", os.path.dirname(sys.executable), os.environ["PATH"]])
    os.environ["PYTHON_EXEC"] = python  # An inherited torchrun would otherwise start its own interpreter.
    return python
