"""Lets a `Trainer` use FSDP2 on CPUs. Usage: `fsdp_on_cpu.py SCRIPT [ARGUMENT ...]` runs an unchanged script like that.

Accelerate 1.15.0 silently uses DistributedDataParallel on CPUs when it is asked for FSDP2 (`AcceleratorState.__init__`
in accelerate/state.py). This module overrides that choice, and checks that the parameters are sharded. When the script
ends, each rank saves its own shards of the global `model`.
"""

import os
import sys
from pathlib import Path
from typing import Any

import torch
from accelerate.state import AcceleratorState
from accelerate.utils import DistributedType
from torch.distributed.tensor import DTensor


def allow_fsdp_on_cpu() -> None:
    initialize = AcceleratorState.__init__

    def initialize_with_fsdp(state: Any, *args: Any, fsdp_plugin: Any = None, **kwargs: Any) -> None:
        initialize(state, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        # Each further instance resets the shared state's type.
        if (fsdp_plugin := fsdp_plugin or vars(state).get("fsdp_plugin")) is not None:
            state.distributed_type, state.fsdp_plugin = DistributedType.FSDP, fsdp_plugin

    AcceleratorState.__init__ = initialize_with_fsdp


if __name__ == "__main__":
    allow_fsdp_on_cpu()
    del sys.argv[0]
    variables: dict[str, Any] = {"__name__": "__main__"}
    try:
        exec(compile(Path(sys.argv[0]).read_text(), sys.argv[0], "exec"), variables)
    finally:  # A worker other than the main one exits when its training ends.
        state = variables["model"].state_dict()
        assert all(isinstance(value, DTensor) for value in state.values())
        torch.save({name: value.to_local() for name, value in state.items()}, f"shards-{os.environ['RANK']}.pt")
