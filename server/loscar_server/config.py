"""The options of one server process."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from loscar_core.options import option
from loscar_core.protocol.config import RunConfig
from loscar_core.server.config import ServerLimits
from loscar_proto.rpc.auth import ServerSecurity


@dataclass(frozen=True, slots=True)
class StreamLimits:
    """Limits on what peers may do to one server. Beside the options, which describe themselves:

    Attributes:
        max_fetches: streams that fetch the model at a time, from all addresses.
        hello_timeout_s: how long a stream may stay open without a hello, and a connection without a call with the token.
        stall_timeout_s: how long a peer may read nothing of what it is sent.
    """

    streams_per_host: int = option(512, "open streams from one address", "N", minimum=1)
    joins_per_second: int = option(200, "new streams a second", "N", minimum=1)
    max_all_reduce_bytes: int = option(10**9, "memory for `session.all_reduce`", "BYTES", minimum=0)
    max_fetches: int = 16
    hello_timeout_s: float = 10.0
    stall_timeout_s: float = 120.0


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """One server process. Beside the options, which describe themselves:

    Attributes:
        config: the run's configuration.
        explicit_options: names of the run's options that were given. A resumed run keeps its own configuration, and the log
            says which of them are ignored.
        limits: the server's deadlines.
        security: TLS and token.
        stream_limits: limits on streams and joins.
    """

    listen: str = option("127.0.0.1:50051", "port 0 takes a free one", "HOST:PORT")
    run_name: str | None = option(None, "name of the run (default: a new one)", "NAME")
    linger_s: float = option(300.0, "serve the final model this long after the end", "TIME", minimum=0)
    event_log: Path | None = option(None, "append a JSON line for every event and round", "FILE")
    checkpoint_dir: Path | None = option(None, "write the run's state here regularly", "DIR")
    checkpoint_every_s: float = option(60.0, "how often", "TIME", exclusive_minimum=0)
    keep_checkpoints: int = option(
        10, "how many are kept: the newest 3, and older ones at growing intervals", "N", minimum=1
    )
    resume: bool | str = option(
        False, "continue from the newest checkpoint, or roll the run back to this file or round", "CHECKPOINT"
    )
    init_from: Path | None = option(None, "take the initial model from this safetensors file or checkpoint", "FILE")
    config: RunConfig = field(default_factory=RunConfig)
    explicit_options: frozenset[str] = frozenset()
    limits: ServerLimits = field(default_factory=ServerLimits)
    security: ServerSecurity = field(default_factory=ServerSecurity)
    stream_limits: StreamLimits = field(default_factory=StreamLimits)
