"""Decides how many workers run a command on this machine, and which GPUs each of them sees."""

from __future__ import annotations

import logging
import os
import re
import subprocess
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path

from loscar_core.errors import ConfigError

log = logging.getLogger("loscar")

VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"
QUERY_TIMEOUT_S = 30.0

MULTI_GPU_LAUNCHERS = re.compile(
    r"torchrun|torch\.distributed\.(run|launch)|accelerate(-launch|\.commands\..+)?|deepspeed"
)
"""Programs that start a process for each GPU by themselves. Those processes form one worker."""


def list_gpus() -> list[str]:
    """Return the GPUs that this process may use, as entries for CUDA_VISIBLE_DEVICES. This does not import PyTorch."""
    if VISIBLE_DEVICES in os.environ:
        entries = [entry.strip() for entry in os.environ[VISIBLE_DEVICES].split(",")]
        return [entry for entry in entries if entry not in ("", "-1")]
    # UUIDs, because nvidia-smi numbers the GPUs by their bus and CUDA by their speed.
    query = ["nvidia-smi", "--query-gpu=uuid", "--format=csv,noheader"]
    try:
        return subprocess.run(query, capture_output=True, text=True, check=True, timeout=QUERY_TIMEOUT_S).stdout.split()
    except (OSError, subprocess.SubprocessError):
        return []


def _starts_own_processes(command: Sequence[str]) -> bool:
    """Return whether a launcher comes before the script or the module, whose own arguments may have any name."""
    end = command.index("-m") + 2 if "-m" in command else None
    words = takewhile(lambda word: not word.endswith((".py", ".sh")), command[:end])
    return any(MULTI_GPU_LAUNCHERS.fullmatch(Path(word).name) for word in words)


def count_gpu_shares(command: Sequence[str], num_workers: int | None) -> int:
    """Return how many times more GPUs the command would see by itself than as one of `num_workers` workers."""
    if num_workers == 1 or (num_workers is None and _starts_own_processes(command)):
        return 1
    num_gpus = max(1, len(list_gpus()))
    return min(num_gpus, num_workers or num_gpus)


def plan_worker_environments(command: Sequence[str], num_workers: int | None) -> list[dict[str, str]]:
    """Return the additional environment variables of each worker. `num_workers` defaults to the number of GPUs.

    Raises:
        ConfigError: If the GPUs cannot be divided equally among the workers.
    """
    # A single worker keeps the environment as it is.
    if num_workers == 1 or (num_workers is None and _starts_own_processes(command)):
        return [{}]
    gpus = list_gpus()
    count = num_workers or max(1, len(gpus))
    if count == 1:
        return [{}]

    # Several workers divide the cores.
    threads = {"OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS") or str(max(1, (os.cpu_count() or 1) // count))}
    if len(gpus) < count:
        log.warning("these workers share a processor, so the run gains less than its comparison with one worker shows")
    if not gpus:
        return [threads] * count

    # They also divide the GPUs, or share each of them equally.
    if len(gpus) % count and count % len(gpus):
        raise ConfigError(f"--workers {count} cannot share {len(gpus)} GPUs equally").with_hint(
            f"omit the option, or select the GPUs with {VISIBLE_DEVICES}"
        )
    per_worker = max(1, len(gpus) // count)
    if num_workers is None:
        log.warning(
            "starting one copy of the script for each of the %d GPUs, so it trains as on one GPU. If it should scale "
            "its batch with the visible GPUs, as Lightning does, or its model needs all of them, add --workers 1",
            count,
        )
    starts = (index * len(gpus) // count for index in range(count))
    return [threads | {VISIBLE_DEVICES: ",".join(gpus[start : start + per_worker])} for start in starts]
