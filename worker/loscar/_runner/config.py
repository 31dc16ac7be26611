"""The options of one worker process."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from loscar_core.errors import ConfigError
from loscar_core.options import option
from loscar_core.units import parse_bandwidth_limit

MAX_PROTOCOL_SLOTS = 1 << 32
"""Number of worker indices that the protocol can address. A server's own limit is --max-workers."""


@dataclass(frozen=True, slots=True)
class WorkerOptions:
    """The options of `loscar join`. Fields that are declared with `option` are described by their help texts.

    Attributes:
        result: The JSON file that receives the final metrics.
        rounds_log: The file that receives a JSON line for every round.
        drain_timeout_s: Maximum time to send unsent progress before leaving the run.
        run_id: The 16-byte ID of the run to join, or empty to join any run.
        token: The run's access token.
        tls_ca: The certificate of the authority that signed the server's certificate, or `system`.
        insecure: Whether the token may be sent to another machine without TLS.
    """

    servers: str | None = option(None, "the run's servers, in the syntax of `parse_servers`", name="server")
    name: str | None = option(None, "worker name, unique in the run (default: host and process id)")
    slot: int | None = option(
        None,
        "fixed worker index, which sets the summation order and the data partition",
        "N",
        minimum=0,
        maximum=MAX_PROTOCOL_SLOTS - 1,
    )
    num_partitions: int | None = option(
        None, "split the data into N partitions; slot i trains on partition i", "N", minimum=1
    )
    local_steps: int | str | None = option(
        None, "local steps per round (default: the server's)", "N", minimum=0, allows_auto=True
    )
    sync_interval_s: float | None = option(
        None, "training time between rounds (default: the server's)", "TIME", minimum=0
    )
    overlap_steps: int | str | None = option(
        None, "steps to take while a round is in flight (default: the server's)", "Q", minimum=0, allows_auto=True
    )
    seed: int = option(0, "seed for the initial model and the data order", "N", minimum=0)
    slowdown: float = option(1.0, "emulate a machine that is this many times slower", "F", minimum=1)
    step_time_s: float = option(0.0, "pad each step to this duration, multiplied by --slowdown", "TIME", minimum=0)
    device: str = option("auto", "cpu, cuda, cuda:1 or auto")
    threads: int | None = option(None, "compute threads (default: PyTorch's choice)", "N", minimum=1, maximum=4096)
    max_bandwidth: float | None = option(
        None,
        "limit this worker's upload and download bandwidth, each to this rate",
        "RATE",
        parse=parse_bandwidth_limit,
    )
    connect_timeout_s: float = option(60.0, "how long to try to connect to a server", "TIME", minimum=0)
    server_timeout_s: float = option(600.0, "how long to continue training without a server", "TIME", minimum=0)
    checkpoint: Path | None = option(None, "save the worker's state to this file, and resume from it", "FILE")
    checkpoint_every_s: float = option(60.0, "time between checkpoints", "TIME", minimum=0)
    metadata: str | None = option(
        None, "further settings that all workers must share; KEY= excludes one from the comparison", "KEY=VALUE[,…]"
    )
    save_model: Path | None = option(
        None, "write the final model here (default for COMMAND: a new loscar-model.safetensors)", "FILE"
    )
    task: str = option("digits", "a built-in task such as digits, or package.module:factory", "NAME")
    data_dir: Path | None = option(None, "dataset directory (default: LOSCAR_DATA_DIR, then .data)", "DIR")
    batch_size: int | None = option(None, "batch size (default: the task's)", "N", minimum=1)
    lr: float | None = option(None, "learning rate (default: the task's)", "RATE")
    partition: str = option("iid", "how to partition the samples: iid, dirichlet:ALPHA or by-label", "HOW")
    result: Path | None = None
    rounds_log: Path | None = None
    drain_timeout_s: float = 5.0
    run_id: bytes = b""
    token: str | None = None
    tls_ca: Path | None = None
    insecure: bool = False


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
