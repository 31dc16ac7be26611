"""Runs `loscar join` with the join URL that arrives on standard input.

A host starts this module while its project is being copied and the server is starting, so that the command's imports
add nothing to the time of a launch.
"""

import os
import sys
from importlib import import_module

from loscar_cli.commands import silence_grpc_log
from loscar_cli.interrupts import exit_on_interrupt

if __name__ == "__main__":
    with exit_on_interrupt():
        silence_grpc_log()
        for module in ("main", "commands.join", "launch.script"):
            import_module(f"loscar_cli.{module}")
        join_url = sys.stdin.read()
    if not join_url:  # The launch has ended before its start.
        sys.exit(1)

    from loscar_cli.main import main

    os.environ["LOSCAR_JOIN"] = join_url
    sys.exit(main(["join", *sys.argv[1:]]))
