"""The options of one server process."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from loscar_core.options import DEFAULT_SERVER, option
from loscar_core.protocol.config import RunConfig
from loscar_core.server.config import ServerLimits
from loscar_core.units import parse_bandwidth_limit
from loscar_proto.rpc.auth import ServerSecurity


@dataclass(frozen=True, slots=True)
class StreamLimits:
    """Limits that protect a server from misbehaving clients. Fields defined with `option` are command-line options.

    Attributes:
        max_bandwidth: Limit in bytes per second, or None.
        streams_per_host: Number of streams that one host may have open in addition to one for each member of the run.
        joins_per_second: Maximum rate of new worker streams. A worker that is rejected tries again.
        max_fetches: Maximum number of concurrent model downloads, from all hosts together.
        hello_timeout_s: Time within which a stream must send `Hello`, and a connection must make an authenticated call.
        stall_timeout_s: Time after which a stream is closed if its peer reads nothing.
    """

    max_bandwidth: float | None = option(
        None, "limit the traffic of all workers together, in each direction", "RATE", parse=parse_bandwidth_limit
    )
    streams_per_host: int = 512
    joins_per_second: int = 200
    max_fetches: int = 16
    hello_timeout_s: float = 10.0
    stall_timeout_s: float = 120.0


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """Configuration of one server process. Fields defined with `option` are command-line options.

    Attributes:
        training: The run's number among the trainings of a `loscar launch`, or 0 for any other server.
        explicit_options: Names of the run options that the user set. A resumed run keeps its own configuration, and the
            server refuses options that differ from it.
        limits: Timeouts and size limits of the state machine.
    """

    listen: str = option(DEFAULT_SERVER, "address to listen on; port 0 picks a free port", "HOST:PORT")
    nat: bool = option(False, "let machines in other networks join without port forwarding; needs the extra `nat`")
    run_name: str | None = option(None, "name of the run (default: a random ID)", "NAME")
    linger_s: float = option(300.0, "serve the final model for this long after the run ends", "TIME", minimum=0)
    event_log: Path | None = option(None, "append a JSON line for every event and round", "FILE")
    checkpoint_dir: Path | None = option(None, "directory for periodic checkpoints", "DIR")
    checkpoint_every_s: float = option(60.0, "time between checkpoints", "TIME", exclusive_minimum=0)
    keep_checkpoints: int = option(10, "number of checkpoints to keep", "N", minimum=1)
    resume: bool = option(False, "continue from the newest checkpoint")
    init_from: Path | None = option(None, "start a new run from this safetensors file or checkpoint", "FILE")
    training: int = option(0, "")
    config: RunConfig = field(default_factory=RunConfig)
    explicit_options: frozenset[str] = frozenset()
    limits: ServerLimits = field(default_factory=ServerLimits)
    security: ServerSecurity = field(default_factory=ServerSecurity)
    stream_limits: StreamLimits = field(default_factory=StreamLimits)
