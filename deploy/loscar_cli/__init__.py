"""The `loscar` command line, which starts, monitors and stops servers and workers."""

from __future__ import annotations

import os

# This package starts child processes that never use the parent's gRPC state. Set this before gRPC is imported.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
