"""`python -m loscar_cli` is `loscar`."""

import sys

from loscar_cli.entry import main

if __name__ == "__main__":
    sys.exit(main())
