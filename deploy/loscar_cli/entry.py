"""The entry point of `loscar`. Ctrl+C during the imports ends it without a traceback."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # the module `signal` is slow to import


def main() -> int:
    """Run the command line; returns its exit code."""
    handled = _signal.getsignal(_signal.SIGINT) is _signal.default_int_handler
    if handled:  # and not ignored, as under nohup
        _signal.signal(_signal.SIGINT, _signal.SIG_DFL)
    from loscar_cli.main import main as command

    if handled:
        _signal.signal(_signal.SIGINT, _signal.default_int_handler)
    return command()
