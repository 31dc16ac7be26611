"""The project that deploy/docker/project.Dockerfile adds to the worker's image.

An image is read-only, whereas scripts write next to their sources. A worker therefore runs in a copy.
"""

from __future__ import annotations

import filecmp
import hashlib
import os
import subprocess
import sys
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from loscar_cli.hosts.remote.workspace import find_unused_directory
from loscar_cli.launch.requirements import read_requirements
from loscar_cli.log_format import announce
from loscar_cli.run_dir.writer import DISPLACED_PREFIX
from loscar_container.project import install_beside_torch, is_empty
from loscar_container.supervisor import Supervisor
from loscar_core.errors import ConfigError, ResourceError
from loscar_proto.rpc.address import LAUNCH_DIR

DIGEST_FILE = LAUNCH_DIR / "image-project"
"""The file that marks a directory as a copy. It holds the project's digest once the copy is complete."""

READ_BYTES = 1 << 20


def install_requirements(source: Path, supervisor: Supervisor) -> None:
    """Add the requirements of the project in `source` to the image that is being built. Raises ConfigError."""
    arguments = read_requirements(source).arguments
    if not arguments:
        return
    if torch_index := os.environ.get("TORCH_INDEX_URL"):
        arguments += ["--extra-index-url", torch_index]
    install_beside_torch([sys.executable, "-m", "pip", "install", *arguments], partial(supervisor.run, cwd=source))


def hash_files(root: Path, files: Iterable[Path]) -> str:
    """Return a short digest of the contents of `files`, and of their paths relative to `root`."""
    digest = hashlib.sha256()
    for path in sorted(files):
        digest.update(b"%b\0%d\0" % (bytes(path.relative_to(root)), path.stat().st_size))
        with path.open("rb") as file:
            while block := file.read(READ_BYTES):
                digest.update(block)
    return digest.hexdigest()[:12]


def copy_project(source: Path, directory: Path) -> str:
    """Copy the project in `source` to `directory`, and return the project's digest.

    A complete copy of the same project is left alone, because a restarted script needs the files that it has written.
    A file that the copy of another project would replace moves to `.loscar`, because it may be a result.

    Raises:
        ConfigError: If `directory` has files that are not from an image, which the copy could replace.
        ResourceError: If the files cannot be copied.
    """
    digest = hash_files(source, (path for path in source.rglob("*") if path.is_file() and not path.is_symlink()))
    marker = directory / DIGEST_FILE
    marker.parent.mkdir(parents=True, exist_ok=True)
    if not marker.exists():
        if not is_empty(directory):
            raise ConfigError("the image holds a project, but LOSCAR_PROJECT has files of its own").with_hint(
                "name an empty directory, which receives a copy of the image's project and the script's output"
            )
    elif marker.read_text() == digest:
        return digest

    marker.write_text("")
    kept_dir = find_unused_directory(marker.parent, DISPLACED_PREFIX)
    for path in filter(Path.is_file, source.rglob("*")):
        copy = directory / path.relative_to(source)
        if copy.is_file() and not filecmp.cmp(path, copy, shallow=False):
            os.renames(copy, kept_dir / path.relative_to(source))
    if kept_dir.exists():
        announce(f"The files that the new image's project replaces are now in {kept_dir}.")
    if subprocess.call(["cp", "--recursive", "--remove-destination", f"{source}/.", directory]):
        raise ResourceError(f"the image's project cannot be copied to {directory}")
    marker.write_text(digest)
    return digest
