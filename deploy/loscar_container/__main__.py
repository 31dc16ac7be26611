"""Runs `python -m loscar_container server|join|prepare|phase [OPTIONS]`."""

import os
import signal
import sys

if __name__ == "__main__":
    # PID 1 ignores signals that have no handler, so install one before the slow imports.
    signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    if sys.argv[1] == "phase":
        from loscar_container.probes import print_phase

        sys.exit(print_phase())

    from loscar_container.main import main

    sys.exit(main(sys.argv[1:]))
