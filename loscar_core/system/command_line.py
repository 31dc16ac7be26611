"""Removes a join URL from this process's command line, which every account of the machine can read.

This module imports almost nothing, because the secret stays visible until it has run.
"""

import os
import re
import sys

_SECRET = re.compile(r"(loscar://[^/]+/)[^;]+")


def _hide_secrets(servers: str) -> str:
    return _SECRET.sub(r"\1HIDDEN", servers)


def hide_join_url() -> None:
    """Restart this process with a placeholder for the secret of its join URL, and then restore it in `sys.argv`.

    The URL passes through LOSCAR_JOIN, because only its own account can read a process's environment. The words after
    `--` belong to the user's script, and are left alone.
    """
    own_arguments = sys.argv[: sys.argv.index("--")] if "--" in sys.argv else sys.argv
    argument = next(filter(_SECRET.match, own_arguments), None)
    # Windows shows a command line only to its account and to administrators, and cannot replace a process.
    if argument is None or sys.platform == "win32":
        return

    hidden = _hide_secrets(argument)
    if argument == hidden:
        if _hide_secrets(servers := os.environ.get("LOSCAR_JOIN", "")) == hidden:
            sys.argv[sys.argv.index(argument)] = servers
    elif argument in sys.orig_argv:
        command = [sys.executable, *sys.orig_argv[1:]]
        command[command.index(argument)] = hidden
        os.execve(sys.executable, command, {**os.environ, "LOSCAR_JOIN": argument})
