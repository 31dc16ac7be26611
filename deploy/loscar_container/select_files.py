"""The first stage of deploy/docker/project.Dockerfile, which takes a project's files from the build's context.

Usage, in the context's directory: python -m loscar_container.select_files TARGET
"""

from __future__ import annotations

import os
import posixpath
import shutil
import sys
from fnmatch import fnmatchcase
from pathlib import Path

from loscar_cli import log_format
from loscar_cli.hosts.file_selection import is_directory
from loscar_container.project import INCLUDE_VARIABLE, select_files
from loscar_core.errors import ConfigError, LoscarError
from loscar_core.system.files import read_user_text


def _hides_gitignore(dockerignore: Path) -> bool:
    """Return whether Docker leaves the project's .gitignore out of the context. The last matching line decides."""
    lines = read_user_text(dockerignore, "replace").splitlines() if dockerignore.exists() else []
    for line in map(str.strip, reversed(lines)):
        pattern = posixpath.normpath(line.removeprefix("!")).lstrip("/").removeprefix("**/")
        if fnmatchcase(".gitignore", pattern):
            return not line.startswith("!")
    return False


def copy_selected_files(target: Path) -> None:
    """Copy the selected files of the working directory to `target`. Raises ConfigError."""
    if _hides_gitignore(Path(".dockerignore")):
        raise ConfigError("the project's .dockerignore hides .gitignore, whose rules the image must follow").with_hint(
            "add the line !**/.gitignore to the end of .dockerignore"
        )
    selection = select_files()
    selection.announce_omissions(f"add --build-arg {INCLUDE_VARIABLE}=PATH,…")
    target.mkdir()
    for path in sorted(selection.copied):
        (target / path.parent).mkdir(parents=True, exist_ok=True)
        if is_directory(path):
            (target / path).mkdir(exist_ok=True)
        elif not os.path.lexists(target / path):  # An included path may lead through a link that has been copied.
            shutil.copy2(path, target / path, follow_symlinks=False)


if __name__ == "__main__":
    log_format.configure("info", "text")
    try:
        copy_selected_files(Path(sys.argv[1]))
    except LoscarError as error:
        log_format.report_error(error)
        sys.exit(error.exit_code)
