"""The link that opens a dashboard. It contains a token, so only a terminal and a private file get it."""

from __future__ import annotations

from pathlib import Path

from loscar_cli.log_format import announces_to_terminal
from loscar_core.system.atomic_files import write_atomic

LINK_FILE = "dashboard-url"
_TOKEN_PREFIX = "#token="
"""A browser does not send the fragment of a URL, so no proxy logs it."""


def write_link(file: Path, url: str, token: str) -> None:
    """Save the link to the dashboard at `url` in a file that only this account can read. Raises OSError."""
    write_atomic(file, f"{url}{_TOKEN_PREFIX}{token}\n")


def read_token(file: Path) -> str:
    return file.read_text(encoding="utf-8").strip().partition(_TOKEN_PREFIX)[2]


def describe_link(url: str, file: str | Path | None, *, is_terminal: bool) -> str:
    """Return the link in `file` for a terminal, and otherwise `url` and the file's name.

    Args:
        file: The file from `write_link`, or None if the dashboard has no token of its own.
    """
    if file is None:
        return url
    return Path(file).read_text(encoding="utf-8").strip() if is_terminal else f"{url} (open the link in {file})"


def format_dashboard_line(url: str, file: str | Path | None) -> str:
    """Return the line for `announce` that leads the user to the dashboard."""
    return f"Dashboard: {describe_link(url, file, is_terminal=announces_to_terminal())}"
