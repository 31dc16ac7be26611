"""The configuration that the server and all workers of a run share.

`RunConfig` is part of the replicated state. The server announces it in `Welcome`, and the workers keep it so that a
restarted server can recover it from them.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace

from loscar_core import PROTOCOL_VERSION as PROTOCOL_VERSION
from loscar_core.backports import StrEnum
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError, RunMismatchError
from loscar_core.methods.base import Aggregation as Aggregation
from loscar_core.methods.base import OuterStepMode as OuterStepMode
from loscar_core.methods.dppf import Dppf
from loscar_core.methods.loscar_sgd import MergeKind
from loscar_core.methods.mixvr import MixVr
from loscar_core.options import check_bounds, option
from loscar_core.protocol.shard import Shard, parse_shard
from loscar_core.selection.selectors import SelectionKind, num_coordinates_for_density

MAX_SEED = (1 << 63) - 1
MAX_DURATION_S = 1e9
MAX_METHOD_LENGTH = 500
MAX_RUN_NAME_LENGTH = 200

DEFAULT_DENSITY, DEFAULT_SYNC_INTERVAL_S = 0.05, 0.25
"""Values that replace `auto` when the other settings rule out auto-tuning."""


def run_id_from_name(text: str) -> bytes:
    """Return the 16-byte run ID for a run name. A name of 32 hexadecimal digits is decoded; others are hashed."""
    if re.fullmatch(r"[0-9a-fA-F]{32}", text):
        return bytes.fromhex(text)
    return hashlib.sha256(text.encode()).digest()[:16]


class FinalRound(StrEnum):
    """How a run ends: `DENSE` collects every worker's unsent changes on all coordinates, and `NONE` just stops."""

    DENSE = "dense"
    NONE = "none"


@dataclass(frozen=True, slots=True)
class RunConfig:
    """The settings that all members of a run share. The options' help texts describe the fields not listed here.

    `density`, `wire_dtype` and `sync_interval_s` may be None, in which case the server tunes them. Tuning needs rounds
    whose duration depends only on the network. With fixed local or overlap steps they therefore default to
    `DEFAULT_DENSITY`, float32 and `DEFAULT_SYNC_INTERVAL_S`.

    Attributes:
        aggregation: None means `ADAPTIVE` for the default method, and `MEAN` for the others, as in their papers.
        local_steps: Steps from a merge to the next update (N). With None, a worker sends after `sync_interval_s`.
        overlap_steps: Steps from an update to its merge (Q). With 0, rounds block; with None, it is merged on arrival.
        split_work: Whether all workers run the same loop, and each computes only some of its micro-batches.
        name: Name of the run as the user gave it; empty if the run has only an ID.
        start_id: A random number from the server on which the run started. A server that has lost its state can start
            a run again under the same name, and this number tells the replicas of the two apart.
        main_worker: With `split_work`, the name of the worker whose loop, evaluations and files are the run's. It is
            empty until a worker joins, unless the server's options name one.
    """

    density: float | None = option(
        None,
        "fraction of the weights that each round sends, or auto",
        "P",
        exclusive_minimum=0,
        maximum=1,
        allows_auto=True,
    )
    selection: SelectionKind | None = option(
        None,
        "which weights a round sends: auto, topk (largest changes with their indices), range, random or all",
        "KIND",
        allows_auto=True,
        choices=(SelectionKind.TOPK, SelectionKind.RANGE, SelectionKind.RANDOM, SelectionKind.ALL),
    )
    wire_dtype: WireDtype | None = option(
        None,
        f"dtype of values on the wire: auto, {', '.join(kind.value for kind in WireDtype)}",
        "TYPE",
        name="wire_dtype",
        allows_auto=True,
    )
    merge: MergeKind = option(
        MergeKind.DELAY_CORRECTED, "how a late average is merged: delay-corrected or overwrite", "KIND"
    )
    aggregation: Aggregation | None = option(
        None,
        "how updates are combined: adaptive (weighted by work), equal (for different data), mean, or auto",
        "KIND",
        allows_auto=True,
    )
    outer_step: OuterStepMode = option(
        OuterStepMode.AUTO, "whiten the averaged updates and add momentum: auto or off", "MODE"
    )
    drift_correction: bool = option(False, "exchange gradients from the start, not only once the data seem to differ")
    method: str = option(
        "loscar",
        "loscar, paper (LOSCAR-SGD as published), another built-in method or package.module:Class; "
        "append :KEY=VALUE,… for options",
        "NAME",
    )
    local_steps: int | None = option(
        None, "steps from a merge to the next contribution, or auto", "N", minimum=0, allows_auto=True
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
        None, "steps from a contribution to its merge (0 blocks), or auto", "Q", minimum=0, allows_auto=True
    )
    rounds: int | None = option(None, "end after this many rounds", "N", minimum=1)
    duration_s: float | None = option(
        None, "end after this much time with at least one worker", "TIME", exclusive_minimum=0, maximum=MAX_DURATION_S
    )
    max_steps: int | None = option(
        None, "end after this many steps; steps that workers take side by side count once", "N", minimum=1
    )
    steps: int | None = option(
        None, "split the work of a script that is expected to take N optimizer steps", "N", minimum=1
    )
    split_work: bool = option(False, "divide the micro-batches of one script among the workers")
    final_round: FinalRound = option(FinalRound.DENSE, "how the run ends: dense or none", "KIND")
    seed: int = option(0, "seed for selections, model initialization and data order", "N", minimum=0, maximum=MAX_SEED)
    shard: Shard = option(Shard(), "serve range K of N ranges of the model, counted from 0", "K/N", parse=parse_shard)
    name: str = ""
    start_id: int = 0
    main_worker: str = ""

    def __post_init__(self) -> None:
        check_bounds(self)

        # Check how the run ends.
        if self.shard.index and (self.rounds, self.duration_s, self.max_steps) != (None, None, None):
            raise ConfigError("only shard 0 ends a run: give --rounds, --duration and --max-steps to its server")
        if self.steps is not None:
            object.__setattr__(self, "split_work", True)
        if self.split_work and self.max_steps is not None:
            raise ConfigError("--max-steps cannot end a run that splits work, which ends with its script")

        if self.drift_correction:
            self._check_drift_correction()
        if self.selection is SelectionKind.TOPK and self.merge is MergeKind.OVERWRITE:
            raise ConfigError("--merge overwrite would discard the changes that --selection topk has not sent yet")
        if self.local_steps == 0 and self.overlap_steps == 0:
            raise ConfigError("local steps 0 with overlap steps 0 would average without ever training")

        if len(self.method) > MAX_METHOD_LENGTH:
            raise ConfigError(f"method must have at most {MAX_METHOD_LENGTH} characters, got {len(self.method)}")
        if len(self.name) > MAX_RUN_NAME_LENGTH or not self.name.isprintable():
            raise ConfigError(f"a run's name must have at most {MAX_RUN_NAME_LENGTH} printable characters")

        # Fill in the automatic settings that this run does not tune.
        for name, value in self._defaults_without_tuning():
            if getattr(self, name) is None:
                object.__setattr__(self, name, value)

    def _check_drift_correction(self) -> None:
        if self.split_work:
            raise ConfigError(
                "--drift-correction is for workers with different data, but with split work all read the same data"
            ).with_hint("omit --split-work and --steps; in a deployment, set LOSCAR_SPLIT_WORK=false")
        if (name := self.method.partition(":")[0]) in (Dppf.name, MixVr.name):
            reason = "keeps the workers apart on purpose" if name == Dppf.name else "has its own gradient estimator"
            raise ConfigError(f"--drift-correction cannot be combined with --method {name}, which {reason}")

    def _defaults_without_tuning(self) -> Iterator[tuple[str, object]]:
        """Yield (field name, default) for each setting that the other settings prevent the server from tuning."""
        if self.selection is SelectionKind.ALL:
            yield "density", 1.0
        if self.has_fixed_sync_schedule:
            yield "density", DEFAULT_DENSITY
            yield from (("wire_dtype", WireDtype.FLOAT32), ("sync_interval_s", DEFAULT_SYNC_INTERVAL_S))

    @property
    def has_fixed_sync_schedule(self) -> bool:
        """Whether the local or overlap steps are fixed, so that a round's duration depends on the workers' speed."""
        return (self.local_steps, self.overlap_steps) != (None, None)

    @property
    def run_length_limits(self) -> dict[str, float | None]:
        """The limits that end the run, by option name. A server that resumes the run replaces them with its own."""
        return {
            "--rounds": self.rounds,
            "--duration": self.duration_s,
            "--max-steps": self.max_steps,
            "--steps": self.steps,
        }

    @property
    def has_automatic_pace(self) -> bool:
        """Whether the server is free to choose the size, the wire dtype and the frequency of rounds."""
        settings = self.density, self.wire_dtype, self.sync_interval_s, self.rounds
        return all(setting is None for setting in settings) and not self.has_fixed_sync_schedule

    def with_server_overrides(self, server: RunConfig) -> RunConfig:
        """Return this configuration with the shard, the name and the length limits taken from `server`.

        Raises:
            ConfigError: If these limits conflict with the other settings.
        """
        overrides = {name: getattr(server, name) for name in ("shard", "name", "rounds", "duration_s", "max_steps")}
        return replace(self, **overrides, steps=server.steps or self.steps)

    def check_can_resume(self, saved: RunConfig) -> None:
        """Check that a server with this configuration can continue from a checkpoint with the configuration `saved`.

        Raises:
            RunMismatchError: If the checkpoint belongs to another shard.
            ConfigError: If this server's limits of the run's length conflict with the run's settings.
        """
        if saved.shard != self.shard:
            raise RunMismatchError(f"the checkpoint belongs to shard {saved.shard}, not {self.shard}")
        saved.with_server_overrides(self)

    def progress(self, rounds: int, elapsed_s: float, steps: int) -> float | None:
        """Return the completed fraction of the run, measured by the nearest limit; None if the run has no limit.

        Args:
            rounds: Number of committed rounds.
            elapsed_s: Run time in seconds.
            steps: The run's step count.
        """
        limits = ((rounds, self.rounds), (elapsed_s, self.duration_s), (steps, self.max_steps or self.steps))
        fractions = [done / limit for done, limit in limits if limit is not None]
        return min(1.0, max(0.0, *fractions)) if fractions else None

    def requested_num_coordinates(self, num_parameters: int) -> int | None:
        """Return the number of coordinates per round that the options ask for, or None if the server tunes it.

        `round_plan.resolve_num_coordinates` adjusts this number to what the selection can provide.
        """
        return None if self.density is None else num_coordinates_for_density(self.density, num_parameters)
