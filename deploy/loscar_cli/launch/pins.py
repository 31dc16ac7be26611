"""Runs pip with preferred versions, and gives up only those that cannot be installed.

This module also runs on hosts that do not have LOSCAR yet, so it imports only the standard library.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

BLAMED_PACKAGE = re.compile(
    r"The user requested \(constraint\) ([\w.-]+)"
    r"|cwd\S*: .*/pip-install-[^/]+/([\w.-]+)_[0-9a-f]{32}"  # The directory in which a build has failed.
    r"|Package '([\w.-]+)' requires a different Python"
)
"""pip has one exit status for all failures, and names their cause only in these messages."""

UNREACHED_PACKAGE = re.compile(r"Could not fetch URL \S+/([\w.-]+)/: (?!4\d\d)")
"""If an index does not answer, pip reports the same conflict as if that index lacked the version."""


class Pins:
    """Constraints that are only preferences. One that has been given up stays so for the further commands.

    Args:
        lines: Constraints in pip's syntax.
        scratch: A directory for temporary files.

    Attributes:
        dropped: The normalized names of the packages whose constraints have been given up.
    """

    def __init__(self, lines: Iterable[str], scratch: Path) -> None:
        self.lines = list(lines)
        self.dropped: set[str] = set()
        self._constraints, self._log = scratch / "constraints.txt", scratch / "pip.log"

    def install(self, command: Sequence[str], run: Callable[[list[str]], int]) -> int:
        """Run a `pip install` until it succeeds or no constraint is to blame, and return its last exit status."""
        while True:
            self._constraints.write_text("\n".join(self.lines), encoding="utf-8")
            self._log.write_bytes(b"")
            status = run([*command, "--constraint", str(self._constraints), "--log", str(self._log)])
            if status == 0 or not self._drop_blamed(self._log.read_text(encoding="utf-8", errors="replace")):
                return status

    def _drop_blamed(self, log: str) -> bool:
        blamed = {read_name("".join(names)) for names in BLAMED_PACKAGE.findall(log)}
        blamed -= set(map(read_name, UNREACHED_PACKAGE.findall(log)))
        lines = [line for line in self.lines if read_name(line) in blamed]
        # A range stays for as long as giving up an exact version may be enough.
        lines = [line for line in lines if "==" in line.partition(";")[0]] or lines
        self.lines = [line for line in self.lines if line not in lines]
        self.dropped.update(map(read_name, lines))
        return bool(lines)


def read_name(requirement: str) -> str:
    """Return the normalized name with which a requirement begins.

    Example:
        >>> read_name("Typing_Extensions>=4")
        'typing-extensions'
    """
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement)[0]).lower()
