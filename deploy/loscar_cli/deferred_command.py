"""Runs `loscar join` or `loscar launch` once its standard input has brought the join URL, or any text for `launch`.

A host starts this module while its project is being copied and the server is starting, so that the command's imports
add nothing to the time of a launch.
"""

import os
import sys
from importlib import import_module
from pathlib import Path

from loscar_cli.commands import silence_grpc_log
from loscar_cli.interrupts import exit_on_interrupt
from loscar_core.system.processes import terminate_when_unlocked

if __name__ == "__main__":
    with exit_on_interrupt():
        silence_grpc_log()
        for module in ("main", f"commands.{sys.argv[3]}", "launch.script"):
            import_module(f"loscar_cli.{module}")
        join_url = sys.stdin.read()
    if not join_url:  # The launch has ended before its start.
        sys.exit(1)

    from loscar_cli.main import main

    # If the job is killed, nothing else would end this command. The first argument is the file that the job locks.
    terminate_when_unlocked(Path(sys.argv[1]))
    os.environ["LOSCAR_JOIN"] = join_url  # `launch` replaces it for its script.
    # The script's last lines explain its failure, so this command's own messages go to the file in the second argument.
    # `main` replaces the stream by another one with the same descriptor, which must therefore stay open.
    descriptor = os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND)
    sys.stderr = os.fdopen(descriptor, "w", buffering=1, encoding="utf-8", closefd=False)
    sys.exit(main(sys.argv[3:]))
