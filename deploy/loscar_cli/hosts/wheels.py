"""Packs the running LOSCAR and pip as wheels for the hosts.

LOSCAR is not on PyPI, and the clone from which it was installed may have changed or be gone. Both wheels are therefore
made from the modules that this process would import. A host needs the second one because Debian's Python has no pip.
"""

from __future__ import annotations

import hashlib
import re
import zipfile
from base64 import urlsafe_b64encode
from importlib import metadata, util
from pathlib import Path

from loscar_core.system.atomic_files import open_atomic

WHEEL_PACKAGES = "loscar", "loscar_cli", "loscar_core", "loscar_lab", "loscar_proto", "loscar_server"


def pack_wheel(name: str, directory: Path) -> Path:
    """Return a wheel of an installed distribution in pure Python. It is written to `directory` unless it is there.

    The wheel's version ends with a hash of its contents, so that pip replaces any other state of the code.
    """
    # Collect the modules and the metadata.
    distribution = metadata.distribution(name)
    files: dict[str, bytes] = {}
    for package in WHEEL_PACKAGES if name == "loscar" else [name]:
        spec = util.find_spec(package)
        assert spec is not None
        root = Path(str(spec.origin)).parent
        paths = (path for path in sorted(root.rglob("*")) if "__pycache__" not in path.parts and path.is_file())
        files |= {str(path.relative_to(root.parent)): path.read_bytes() for path in paths}
    if name == "loscar":
        files["loscar_attach.pth"] = Path(str(distribution.locate_file("loscar_attach.pth"))).read_bytes()
    description = distribution.read_text("METADATA") or distribution.read_text("PKG-INFO") or ""

    digest = hashlib.sha256(b"".join([description.encode(), *map(str.encode, files), *files.values()])).hexdigest()
    version = f"{distribution.version.partition('+')[0]}+h{digest[:10]}"
    wheel = directory / f"{name}-{version}-py3-none-any.whl"
    if wheel.exists():
        return wheel

    # Add the files that the wheel format requires.
    info = f"{name}-{version}.dist-info"
    files[f"{info}/METADATA"] = re.sub("\nVersion: .*", f"\nVersion: {version}", description, count=1).encode()
    files[f"{info}/entry_points.txt"] = (distribution.read_text("entry_points.txt") or "").encode()
    files[f"{info}/WHEEL"] = b"Wheel-Version: 1.0\nGenerator: loscar\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
    record = "".join(f"{path},sha256={_hash(content)},{len(content)}\n" for path, content in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()

    directory.mkdir(exist_ok=True)
    for outdated in directory.glob(f"{name}-*.whl"):
        outdated.unlink()
    with open_atomic(wheel) as file, zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        for path, content in files.items():
            archive.writestr(path, content)
    return wheel


def _hash(content: bytes) -> str:
    return urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
