"""The options of `loscar join`, and the arguments of the script that `--task` abbreviates."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from loscar_cli.link_spec import LinkSpec
from loscar_core.errors import ConfigError
from loscar_core.options import option
from loscar_core.units import parse_bandwidth_limit

TASK_SCRIPT = "loscar_lab.train_task"
"""The module that trains a task. It imports PyTorch, so its arguments are declared here."""

MAX_PROTOCOL_SLOTS = 1 << 32
"""Number of worker indices that the protocol can address. A server's own limit is --max-workers."""


@dataclass(frozen=True, slots=True)
class WorkerOptions:
    """The options of `loscar join`, which their help texts describe."""

    servers: str | None = option(None, "the run's servers, in the syntax of `parse_servers`", name="server")
    name: str | None = option(None, "worker name, unique in the run (default: the host's name)")
    slot: int | None = option(
        None,
        "fixed worker index, which sets the summation order and the data partition",
        "N",
        minimum=0,
        maximum=MAX_PROTOCOL_SLOTS - 1,
    )
    local_steps: int | str | None = option(
        None, "local steps per round (default: the server's)", "N", minimum=0, allows_auto=True
    )
    sync_interval_s: float | None = option(
        None, "training time between rounds, with fixed --overlap-steps (default: the server's)", "TIME", minimum=0
    )
    overlap_steps: int | str | None = option(
        None, "steps to take while a round is in flight (default: the server's)", "Q", minimum=0, allows_auto=True
    )
    max_bandwidth: float | None = option(
        None,
        "limit this worker's upload and download bandwidth, each to this rate",
        "RATE",
        parse=parse_bandwidth_limit,
    )
    link: LinkSpec | None = option(
        None,
        "emulate this link between this machine and the server, such as 200ms,up=2mbit",
        "SPEC",
        parse=LinkSpec.parse,
    )
    connect_timeout_s: float = option(60.0, "how long to try to connect to a server", "TIME", minimum=0)
    server_timeout_s: float = option(600.0, "how long to try to reconnect to a lost server", "TIME", minimum=0)
    metadata: str | None = option(
        None, "further settings that all workers must share; KEY= excludes one from the comparison", "KEY=VALUE[,…]"
    )
    save_model: Path | None = option(
        None, "write the final model here (default: a new loscar-model.safetensors)", "FILE"
    )


@dataclass(frozen=True, slots=True)
class TaskOptions:
    """The arguments of `TASK_SCRIPT`, which their help texts describe."""

    task: str = option("digits", "a built-in task such as digits, or package.module:factory", "NAME")
    data_dir: Path | None = option(None, "dataset directory (default: LOSCAR_DATA_DIR, then .data)", "DIR")
    batch_size: int | None = option(None, "batch size (default: the task's)", "N", minimum=1)
    lr: float | None = option(None, "learning rate (default: the task's)", "RATE")
    partition: str = option("iid", "how to partition the samples: iid, dirichlet:ALPHA or by-label", "HOW")
    num_partitions: int | None = option(
        None, "split the data into N partitions; slot i trains on partition i", "N", minimum=1
    )
    seed: int = option(0, "seed for the initial model and the data order", "N", minimum=0)
    slowdown: float = option(1.0, "emulate a machine that is this many times slower", "F", minimum=1)
    step_time_s: float = option(0.0, "pad each step to this duration, multiplied by --slowdown", "TIME", minimum=0)
    device: str = option("auto", "cpu, cuda, cuda:1 or auto")
    threads: int | None = option(None, "compute threads (default: PyTorch's choice)", "N", minimum=1, maximum=4096)
    download: bool = option(False, "download the task's data if it is missing")
    output: Path | None = option(None, "write the final metrics and a log of the rounds into this run directory", "DIR")


def parse_metadata(text: str | None) -> dict[str, str | None]:
    """Parse `--metadata` into the argument of `join`. Raises ConfigError if an entry is not KEY=VALUE or KEY=."""
    metadata: dict[str, str | None] = {}
    if text is None:
        return metadata
    for entry in text.split(","):
        key, equals, value = (field.strip() for field in entry.partition("="))
        if not (key and equals):
            raise ConfigError(f"--metadata must be KEY=VALUE or KEY=, separated by commas, got {entry!r}")
        metadata[key] = value or None
    return metadata
