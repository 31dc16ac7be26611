"""Runs `python -m loscar_container server|join|prepare|join-url|install [OPTIONS]`."""

import os
import signal
import sys

if __name__ == "__main__":
    # PID 1 ignores signals that have no handler, so install one before the slow imports.
    signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))

    from loscar_container.main import main

    sys.exit(main(sys.argv[1:]))
