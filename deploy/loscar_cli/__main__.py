"""Makes `python -m loscar_cli` equivalent to the `loscar` command."""

import sys

from loscar_cli.entry import main

if __name__ == "__main__":
    sys.exit(main())
