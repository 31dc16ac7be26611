"""Keeps the reference models of TRL's trainers alike on all machines. They are not a part of the trained model."""

from __future__ import annotations

import hashlib
from typing import Any

import torch
from torch import nn

NUM_HASHED_MATRICES, NUM_HASHED_VALUES = 4, 1024

HALF_DTYPES = torch.bfloat16, torch.float16


def reference_metadata(trainer: Any) -> dict[str, str]:
    """Return checksums of some matrices of a trainer's reference model, for the server to compare.

    Machines may load one model in different dtypes, and only the keys that two machines have are compared. A key
    therefore names a dtype to which the values are rounded, and quantized or sharded matrices have none.
    """
    reference = getattr(trainer, "ref_model", None)
    if not isinstance(reference, nn.Module):
        return {}
    matrices = [(index, p) for index, p in enumerate(reference.parameters()) if p.dim() > 1]
    metadata = {}
    for index, matrix in matrices[:: -max(1, len(matrices) // NUM_HASHED_MATRICES)]:
        if type(matrix) is not nn.Parameter or matrix.is_meta:
            continue
        values = matrix.detach().flatten()[:NUM_HASHED_VALUES].cpu()
        for dtype in HALF_DTYPES:
            if values.dtype in (dtype, torch.float32):
                digest = hashlib.sha256(values.to(dtype).float().numpy().tobytes()).hexdigest()
                metadata[f"ref_model.{index}.{str(dtype).removeprefix('torch.')}"] = digest[:16]
    return metadata


@torch.no_grad()
def make_up_reference_updates(trainer: Any, num_updates: int) -> None:
    """Apply the updates of `sync_ref_model` that a late site has missed, with the current model for all of them."""
    weight = 1 - (1 - trainer.args.ref_model_mixup_alpha) ** num_updates
    for reference, parameter in zip(trainer.ref_model.parameters(), trainer.model.parameters(), strict=True):
        reference.lerp_(parameter.to(reference), weight)
