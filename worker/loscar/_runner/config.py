"""The options of one worker process."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from loscar_core.errors import ConfigError
from loscar_core.options import option

MAX_PROTOCOL_SLOTS = 1 << 32
"""The limit of the protocol; a server's own limit is --max-workers."""


@dataclass(frozen=True, slots=True)
class WorkerOptions:
    """One worker process. Beside the options, which describe themselves:

    Attributes:
        token, tls_ca, tls_cert, tls_key, insecure: see `loscar.join`.
        run_id: 16 bytes, or None for any run.
        evaluation: file for the live vector in evaluation rounds, see `loscar._runner.eval_snapshots`.
    """

    servers: str | None = option(
        None,
        "tried in turn; with ; between the servers of several shards, in order "
        "(default: LOSCAR_JOIN, else 127.0.0.1:50051)",
        "HOST:PORT[,HOST:PORT][;…]",
        name="server",
    )
    name: str | None = option(None, "unique in the run (default: host and process id)")
    slot: int | None = option(None, "a fixed place in the sums", "N", minimum=0, maximum=MAX_PROTOCOL_SLOTS - 1)
    num_partitions: int | None = option(None, "N of the partition: slot i of N takes its part", "N", minimum=1)
    local_steps: int | str | None = option(None, "override the server's", "N", minimum=0, allows_auto=True)
    sync_interval_s: float | None = option(None, "override the server's", "TIME", minimum=0)
    overlap_steps: int | str | None = option(None, "override the server's", "Q", minimum=0, allows_auto=True)
    seed: int = option(0, "seeds the model and the data order", "N", minimum=0)
    slowdown: float = option(1.0, "pretend to be this many times slower", "F", minimum=1)
    step_time_s: float = option(
        0.0, "shortest time of a step, multiplied by --slowdown; the rest is slept", "TIME", minimum=0
    )
    device: str = option("auto", "cpu, cuda, cuda:1 or auto")
    threads: int | None = option(None, "compute threads (default: PyTorch's choice)", "N", minimum=1, maximum=4096)
    connect_timeout_s: float = option(60.0, "how long to look for a server", "TIME", minimum=0)
    server_timeout_s: float = option(600.0, "how long to train on without a server", "TIME", minimum=0)
    result: Path | None = option(None, "write the figures here at the end, as JSON", "FILE")
    checkpoint: Path | None = option(None, "save the worker's whole state here, and resume from it", "FILE")
    checkpoint_every_s: float = option(60.0, "how often", "TIME", minimum=0)
    drain_timeout_s: float = option(5.0, "longest time to contribute its progress before it leaves", "TIME", minimum=0)
    metadata: str | None = option(
        None, "further settings that all workers must share; KEY= excludes one from the comparison", "KEY=VALUE[,…]"
    )
    save_model: Path | None = option(None, "write the final model here", "FILE")
    save_local_model: Path | None = option(None, "write the worker's own model before the final round here", "FILE")
    rounds_log: Path | None = option(None, "write a JSON line here for every round", "FILE")
    evaluation: Path | None = option(None, "", "FILE")
    task: str = option("digits", "a built-in task, or package.module:factory")
    data_dir: Path | None = option(None, "its data (default: LOSCAR_DATA_DIR, then .data)", "DIR")
    batch_size: int | None = option(None, "override the task's", "N", minimum=1)
    lr: float | None = option(None, "override the task's", "RATE")
    partition: str = option("iid", "which samples a worker takes: iid, dirichlet:ALPHA or by-label", "HOW")
    run_id: bytes = b""
    token: str | None = None
    tls_ca: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    insecure: bool = False


def parse_metadata(text: str | None) -> dict[str, str | None]:
    """Parse `--metadata` into the argument of `join`. Raises ConfigError if an entry is not KEY=VALUE or KEY=."""
    metadata: dict[str, str | None] = {}
    for entry in [] if text is None else text.split(","):
        key, equals, value = (piece.strip() for piece in entry.partition("="))
        if not (key and equals):
            raise ConfigError(f"--metadata must be KEY=VALUE or KEY=, separated by commas, got {entry!r}")
        metadata[key] = value or None
    return metadata
