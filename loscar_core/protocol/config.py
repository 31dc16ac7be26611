"""The configuration of a run: what every member must agree on, and the pace that it is offered.

`RunConfig` belongs to the state: the server announces it in its welcome, workers keep it and hand it back to a
server that lost its memory.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum

from loscar_core import PROTOCOL_VERSION as PROTOCOL_VERSION
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError
from loscar_core.methods.merge import MergeKind
from loscar_core.options import check_bounds, option
from loscar_core.protocol.layout import Shard, parse_shard
from loscar_core.selection.selectors import TOP_K_SELECTIONS, SelectionKind, count_for_density

MAX_SEED = (1 << 63) - 1
MAX_DURATION_S = 1e9
MAX_METHOD_LENGTH = 500
MAX_RUN_NAME_LENGTH = 200

DEFAULT_DENSITY, DEFAULT_SYNC_INTERVAL_S = 0.05, 0.25
"""Where they are automatic, but the server cannot choose them."""


def estimate_remaining_s(elapsed_s: float, progress: float | None) -> float | None:
    """Seconds until the run's end if it goes on as before; None when nothing tells."""
    return elapsed_s * (1 - progress) / progress if progress else None


def run_id_from_name(text: str) -> bytes:
    """16 bytes for a run's name: 32 hexadecimal digits as they are, other text hashed."""
    if re.fullmatch(r"[0-9a-fA-F]{32}", text):
        return bytes.fromhex(text)
    return hashlib.sha256(text.encode()).digest()[:16]


class FinalRound(StrEnum):
    """What ends a run: one dense float32 round that brings every worker's last progress in, or nothing."""

    DENSE = "dense"
    NONE = "none"


class Aggregation(StrEnum):
    """How the server combines the contributions to a round; see `loscar_core.server.aggregation.update_rule`."""

    ADAPTIVE = "adaptive"
    """Weights follow the workers' recent steps, and the aggregate is longer where the updates disagree."""
    EQUAL = "equal"
    """The same rule with equal weights, for workers that hold different data."""
    MEAN = "mean"
    """The plain mean of the LOSCAR-SGD paper."""


@dataclass(frozen=True, slots=True)
class RunConfig:
    """The configuration that all members of a run share. Beside the options, which describe themselves:

    Attributes:
        density, wire_dtype, sync_interval_s: None lets the server choose, and change its choice. That needs rounds
            whose length depends on the links alone. So with a fixed N or Q they are DENSITY, float32 and INTERVAL_S
            instead, and the density also if workers select for themselves.
        aggregation: None is ADAPTIVE with LOSCAR-SGD, and MEAN with other methods, which are defined by the mean.
        local_steps: N; None contributes as soon as the round's pause is over.
        overlap_steps: Q; 0 blocks; None merges when the answer is there.
        name: the run's, as it was given; empty when it has only a number.
        generation: grows with each rollback or extension. A state of an earlier generation never replaces this one,
            however far it has come.
        generation_round: the round from whose state this generation continued.
    """

    density: float | None = option(
        None,
        "share of the coordinates that a round carries, or auto",
        "P",
        exclusive_minimum=0,
        maximum=1,
        allows_auto=True,
    )
    coordinates: int | None = option(None, "an exact number of coordinates instead of --density", "K", minimum=1)
    selection: SelectionKind | None = option(
        None, f"which ones: auto, {', '.join(kind.value for kind in SelectionKind)}", "KIND", allows_auto=True
    )
    wire_dtype: WireDtype | None = option(
        None,
        f"what a value is on the wire: auto, {', '.join(kind.value for kind in WireDtype)}",
        "TYPE",
        name="wire_dtype",
        allows_auto=True,
    )
    merge: MergeKind = option(MergeKind.DELAY_CORRECTED, "delay-corrected or overwrite", "KIND")
    aggregation: Aggregation | None = option(
        None,
        "how updates are combined: adaptive (weighted by work), equal (for different data), mean, or auto",
        "KIND",
        allows_auto=True,
    )
    method: str = option(
        "loscar", "the training method, built-in or package.module:Class; :KEY=VALUE,… sets its options", "NAME"
    )
    local_steps: int | None = option(
        None, "steps from a merge to the next snapshot, or auto", "N", minimum=0, allows_auto=True
    )
    sync_interval_s: float | None = option(
        None,
        "time from a round's opening to the contributions, or auto",
        "TIME",
        exclusive_minimum=0,
        maximum=MAX_DURATION_S,
        allows_auto=True,
    )
    overlap_steps: int | None = option(
        None, "steps from a snapshot to its merge; 0 blocks; or auto", "Q", minimum=0, allows_auto=True
    )
    rounds: int | None = option(None, "end after this many rounds", "N", minimum=1)
    duration_s: float | None = option(
        None, "end after this much run time", "TIME", exclusive_minimum=0, maximum=MAX_DURATION_S
    )
    max_steps: int | None = option(None, "end when one worker has taken this many steps", "N", minimum=1)
    eval_every: int = option(
        0, "test the live models' average every N rounds; 0 for never", "N", name="eval_every", minimum=0
    )
    final_round: FinalRound = option(FinalRound.DENSE, "how the run ends: dense or none", "KIND")
    seed: int = option(0, "seeds selections, models and data order", "N", minimum=0, maximum=MAX_SEED)
    shard: Shard = option(Shard(), "average only one of N ranges of the model, K from 0 on", "K/N", parse=parse_shard)
    name: str = ""
    generation: int = 0
    generation_round: int = 0

    def __post_init__(self) -> None:
        check_bounds(self)
        if self.shard.index and (self.rounds, self.duration_s, self.max_steps) != (None, None, None):
            raise ConfigError("only shard 0 says when a run ends: give rounds, duration and max steps to that one")
        if self.local_steps == 0 and self.overlap_steps == 0:
            raise ConfigError("local steps 0 with overlap steps 0 would average without ever training")
        if len(self.method) > MAX_METHOD_LENGTH:
            raise ConfigError(f"a method of {len(self.method)} characters: {MAX_METHOD_LENGTH} at most")
        if len(self.name) > MAX_RUN_NAME_LENGTH or not self.name.isprintable():
            raise ConfigError(f"a run's name must have at most {MAX_RUN_NAME_LENGTH} printable characters")
        for name, value in self._instead_of_auto():
            if getattr(self, name) is None:
                object.__setattr__(self, name, value)

    def _instead_of_auto(self) -> Iterator[tuple[str, object]]:
        if self.selection is SelectionKind.ALL:
            yield "density", 1.0
        if self.has_fixed_schedule or self.coordinates is not None or self.selection in TOP_K_SELECTIONS:
            yield "density", DEFAULT_DENSITY
        if self.has_fixed_schedule:
            yield from (("wire_dtype", WireDtype.FLOAT32), ("sync_interval_s", DEFAULT_SYNC_INTERVAL_S))

    @property
    def has_fixed_schedule(self) -> bool:
        """Whether workers count steps, so that the length of a round depends on them."""
        return (self.local_steps, self.overlap_steps) != (None, None)

    @property
    def aggregation_rule(self) -> Aggregation:
        """The aggregation rule, with `auto` resolved."""
        return self.aggregation or (
            Aggregation.ADAPTIVE if self.method.partition(":")[0] == "loscar" else Aggregation.MEAN
        )

    @property
    def length_limits(self) -> dict[str, float | None]:
        """The limits that end the run, by their options. Each server of a run sets them anew."""
        return {"--rounds": self.rounds, "--duration": self.duration_s, "--max-steps": self.max_steps}

    def end_marker(self, run_id: bytes) -> bytes:
        """Return bytes that identify the run's end. They begin with its id, and grow with each generation."""
        return run_id + self.generation.to_bytes(8, "big") if self.generation else run_id

    def with_server_overrides(self, server: RunConfig) -> RunConfig:
        """The same run on a server process, which has a shard, a name and limits for the run's length of its own."""
        own = {name: getattr(server, name) for name in ("shard", "name", "rounds", "duration_s", "max_steps")}
        return replace(self, **own)

    def progress(self, rounds: int, elapsed_s: float, steps: int) -> float | None:
        """The share of the run that is over, by the limit that it is nearest to; None without a limit.

        Args:
            rounds: committed.
            elapsed_s: run time.
            steps: the most that any worker has taken.
        """
        limits = ((rounds, self.rounds), (elapsed_s, self.duration_s), (steps, self.max_steps))
        shares = [done / whole for done, whole in limits if whole is not None]
        return min(1.0, max(0.0, *shares)) if shares else None

    def requested_count(self, num_parameters: int) -> int | None:
        """How many of `dimension` coordinates a round shall carry; None if the server chooses. See `plan.resolve_count`.

        Raises:
            ConfigError: when `coordinates` asks for more than the model has.
        """
        if self.coordinates is None:
            return None if self.density is None else count_for_density(self.density, num_parameters)
        if self.coordinates > num_parameters:
            raise ConfigError(f"{self.coordinates} coordinates a round: the model has only {num_parameters}")
        return self.coordinates
