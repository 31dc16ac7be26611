"""Generate the protobuf stubs of loscar_proto into a folder: `python proto/generate.py FOLDER`.

Runs with the pinned tools of `make proto`; `make test-all` runs it again and compares. The folder also has the checksum
of its source, which `make test` compares.
"""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path

from grpc_tools import protoc

HERE = Path(__file__).resolve().parent
SOURCE = "loscar/v1/parameter_server.proto"


def main(folder: str) -> int:
    out = Path(folder)
    out.mkdir(parents=True, exist_ok=True)
    # Flat output: `_generated/parameter_server_pb2.py`, importable without touching sys.path.
    root = HERE / "loscar" / "v1"
    status: int = protoc.main(["protoc", f"-I{HERE}", f"--python_out={out}", f"--pyi_out={out}", str(HERE / SOURCE)])
    if status:
        return status
    for made in (out / root.relative_to(HERE)).glob("parameter_server_pb2*"):
        made.replace(out / made.name)
    for folder_ in (out / "loscar" / "v1", out / "loscar"):
        folder_.rmdir()
    checksum = hashlib.sha256((HERE / SOURCE).read_bytes()).hexdigest()
    about = f'"""Generated from proto/{SOURCE}: `make proto`."""\n\nSHA256 = "{checksum}"\n'
    (out / "__init__.py").write_text(about)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
