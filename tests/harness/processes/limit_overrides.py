"""Runs `loscar` with other values for the server's limits that have no command-line option."""

from __future__ import annotations

import json
import sys
from dataclasses import fields
from functools import partialmethod

from loscar_cli.main import main
from loscar_core.server.config import ServerLimits
from loscar_server.config import StreamLimits


def with_limits(**limits: float) -> list[str]:
    """Return the `program` argument of `Processes.server` for a server with these limits."""
    return [__file__, json.dumps(limits)]


def override_defaults(**limits: float) -> None:
    """Change the defaults of fields of `ServerLimits` and `StreamLimits` in this process."""
    for cls in (ServerLimits, StreamLimits):
        defaults = {field.name: limits.pop(field.name) for field in fields(cls) if field.name in limits}
        cls.__init__ = partialmethod(cls.__init__, **defaults)
    assert not limits, f"unknown limits: {limits}"


if __name__ == "__main__":
    override_defaults(**json.loads(sys.argv.pop(1)))
    sys.exit(main())
