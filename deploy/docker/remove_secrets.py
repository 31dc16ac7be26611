"""Deletes the secrets that a clone may have among its sources, which the package would otherwise contain.

Usage, in the build's copy of the clone: PYTHONPATH=deploy remove_secrets.py
"""

from pathlib import Path

from loscar_cli.secret_files import is_secret

secrets = set(filter(is_secret, Path().rglob("*")))
for path in list(Path().rglob("*")):
    if (path.is_symlink() or path.is_file()) and not secrets.isdisjoint((path, *path.parents)):
        path.unlink()
