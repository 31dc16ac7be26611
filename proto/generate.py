"""Generates the protobuf stubs of `loscar_proto`: `python proto/generate.py DIRECTORY`.

`make proto` runs this script with pinned tools, and the suite `python310` runs it again to compare the result. The
output also records the checksum of the .proto file, which `make test` verifies.
"""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path

from grpc_tools import protoc

PROTO_DIR = Path(__file__).resolve().parent
SOURCE = "loscar/v1/parameter_server.proto"


def main(directory: str) -> int:
    out = Path(directory)
    out.mkdir(parents=True, exist_ok=True)
    # protoc mirrors the source path; flatten it, so that the stubs can be imported without changing sys.path.
    status: int = protoc.main(
        ["protoc", f"-I{PROTO_DIR}", f"--python_out={out}", f"--pyi_out={out}", str(PROTO_DIR / SOURCE)]
    )
    if status:
        return status
    for stub in (out / SOURCE).parent.glob("parameter_server_pb2*"):
        stub.replace(out / stub.name)
    for empty_dir in (out / "loscar" / "v1", out / "loscar"):
        empty_dir.rmdir()
    checksum = hashlib.sha256((PROTO_DIR / SOURCE).read_bytes()).hexdigest()
    init_source = f'"""Generated from proto/{SOURCE}: `make proto`."""\n\nSHA256 = "{checksum}"\n'
    (out / "__init__.py").write_text(init_source)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
