"""Entry point of the `loscar` command. Ctrl+C during the imports exits without a traceback."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # The public `signal` module is slow to import.
import gc  # noqa: TID251 - It uses only the public interface.
import sys


def main() -> int:
    """Run the command line and return its exit code."""
    has_default_handler = _signal.getsignal(_signal.SIGINT) is _signal.default_int_handler
    if has_default_handler:  # Under nohup, SIGINT is ignored and must stay ignored.
        _signal.signal(_signal.SIGINT, _signal.SIG_DFL)
    from loscar_core.system.command_line import hide_join_url

    hide_join_url()
    from loscar_cli.main import main as command

    if has_default_handler:
        _signal.signal(_signal.SIGINT, _signal.default_int_handler)
    status = command()
    # The interpreter would search all objects for cycles several times before it exits. Triton, which PyTorch may have
    # imported, reports the objects that are left as leaks.
    if "triton" not in sys.modules:
        gc.freeze()
    return status
