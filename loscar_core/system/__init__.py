"""Code that depends on the operating system: files, sockets, processes, signals, memory, event loops and plugins.

Other packages do not test the platform, and use nothing that Windows or macOS lack. `banned-api` in pyproject.toml
enforces this. This module imports nothing heavy, because every command imports it.
"""

import sys

from loscar_core.errors import ConfigError


def require_unix(feature: str) -> None:
    """Raise `ConfigError` on native Windows. `feature` names what cannot work there, such as "`loscar server`"."""
    if sys.platform == "win32":
        raise ConfigError(f"{feature} needs Linux, macOS or WSL 2; it does not run on native Windows").with_hint(
            "run it in WSL 2 or on another machine; `loscar join`, `status`, `fetch` and `stop` work here"
        )
