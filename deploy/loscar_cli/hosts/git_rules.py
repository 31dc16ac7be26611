"""Asks Git which files of a directory it ignores.

Git evaluates the rules itself, because the filters of rsync, tar and Docker only resemble them. Every failure of Git is
an error, since a project without its rules would be copied with all that they keep private.
"""

from __future__ import annotations

import logging
import os
import subprocess
from collections.abc import Collection
from pathlib import Path

from loscar_core.errors import ConfigError

log = logging.getLogger("loscar")

REPOSITORY_VARIABLES = frozenset({"GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_CEILING_DIRECTORIES"})
"""Variables that would make Git use another repository than the one around a directory."""


class GitRules:
    """The ignore rules for the paths below `root`, without those in other repositories there.

    Args:
        scratch: An empty directory that lasts as long as this object.

    Raises:
        ConfigError: If Git is missing or fails. `find_ignored` raises it too.
    """

    def __init__(self, root: Path, scratch: Path) -> None:
        self._root = root
        self._options: list[str] = []
        has_repository = _is_in_repository(root)
        if has_repository and self._run("check-ignore", "--no-index", ".", may_find_nothing=True):
            log.warning("the ignore rules of the repository above %s do not apply to it", root.resolve())
            has_repository = False
        if not has_repository:  # An empty repository applies only the directory's own .gitignore files.
            self._options = [f"--git-dir={scratch}"]
            self._run("init", "--bare", "--quiet")
            self._options.append("--work-tree=.")

        # No rule applies to a tracked file, or to the directories that lead to it.
        self._tracked: set[bytes] = set()
        for name in self._run("ls-files", "-z").split(b"\0"):
            while name and name not in self._tracked:
                self._tracked.add(name)
                name = name.rpartition(b"/")[0]

    def find_ignored(self, paths: Collection[Path]) -> set[Path]:
        """Return the ignored ones among `paths`, which begin with `root`."""
        names = (os.fsencode(path.relative_to(self._root).as_posix()) for path in paths)
        question = b"".join(b"./" + name + b"\0" for name in names if name not in self._tracked)
        # Without --no-index, Git would scan its whole index for each path.
        answer = self._run("check-ignore", "--no-index", "--stdin", "-z", stdin=question, may_find_nothing=True)
        return {self._root / os.fsdecode(name) for name in answer.split(b"\0")[:-1]}

    def _run(self, *arguments: str, stdin: bytes = b"", may_find_nothing: bool = False) -> bytes:
        """Return the output of a command. With `may_find_nothing`, the status 1 without a message is no failure."""
        variables = {name: value for name, value in os.environ.items() if name not in REPOSITORY_VARIABLES}
        command = ["git", "-C", str(self._root), *self._options, *arguments]
        try:
            result = subprocess.run(command, input=stdin, capture_output=True, env=variables | {"LC_ALL": "C"})
        except OSError as error:
            raise ConfigError(f"the project's files are selected by git, which cannot run: {error.strerror}").with_hint(
                "install git"
            ) from None

        # Git only warns about a file with rules that it cannot read.
        lines = os.fsdecode(result.stderr).strip().splitlines()
        errors = [line for line in lines if not line.startswith(("warning:", "hint:")) or "unable to access" in line]
        found_nothing = may_find_nothing and result.returncode == 1 and not errors
        if (result.returncode and not found_nothing) or any("unable to access" in line for line in errors):
            cause = " ".join(" ".join(errors).split()) or f"it exited with status {result.returncode}"
            raise ConfigError(f"Git cannot apply the project's ignore rules, so nothing is copied: {cause}").with_hint(
                f"make `git status` work in {self._root.resolve()}"
            )
        return result.stdout


def _is_in_repository(root: Path) -> bool:
    """Return whether a repository claims `root`. Git cannot tell, because it overlooks a damaged repository."""
    for directory in (root.resolve(), *root.resolve().parents):
        marker = directory / ".git"
        if os.path.isfile(marker):  # A container gets a worktree or a submodule without the repository that this names.
            return os.path.exists(directory / os.fsdecode(marker.read_bytes()).removeprefix("gitdir:").strip())
        if os.path.isdir(marker):
            return True
    return False
