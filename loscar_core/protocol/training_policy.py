"""Decides which additions to the published LOSCAR-SGD a run uses (docs/algorithm.md).

The parts of the training rule depend on each other, but some run on the server and others on the workers. All of them
therefore derive one `TrainingPolicy` from the shared `RunConfig`, in real runs, simulations and load tests alike.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache
from itertools import takewhile

from loscar_core.compression.dtypes import WireDtype
from loscar_core.methods.loscar_sgd import LoscarSgd, MergeKind, PaperLoscarSgd
from loscar_core.protocol.config import Aggregation, OuterStepMode, RunConfig
from loscar_core.selection.selectors import SelectionKind

MIN_TOTAL_SPEED_SPLIT_WORK = 1.1
"""Below this sum of relative speeds, a script counts as training alone, and stays as its author has tuned it."""

MAX_SCALED_WORKERS = 8.0
"""The training rule makes up for at most this many workers, because still longer steps would be unstable."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingPolicy:
    """How a run weights, transforms and paces its updates. Create it with `for_run`.

    Attributes:
        method: Name of the training method, without its options.
        merge: The value of `--merge`, or the method's name if that has a merge of its own.
        aggregation: The aggregation rule, with `auto` resolved.
        aggregation_for_different_data: The rule while the workers' data differ, so that slow workers count too.
        detects_different_data: Whether the server looks for different data, and then asks for drift correction.
        paces_sites: Whether the server slows down the workers whose loops would end before the run.
        weighs_by_batch_size: Whether a worker's work is measured in samples, and not in assigned micro-batches.
        needs_every_update: Whether no other worker trains the same micro-batches, so that even the last update of an
            idle worker must reach the model.
        counts_unchanged_buffers: Whether a worker that has not changed a buffer enters its mean with the old value,
            which stands for that worker's own data.
        guards_divergence: Whether the server may defer or discard updates that look divergent.
        scales_optimizer: Whether workers change their learning rate and momentum to make up for omitted steps.
        has_outer_momentum: Whether the server adds momentum to the aggregates.
        whitens: Whether the server also whitens the aggregates, for which rounds must select whole rows.
        outer_step_limited_by: The setting that rules out the whitening or the whole outer step, as it is written on the
            command line; None if the run has both parts.
        min_outer_step_speed: Sum of the workers' relative speeds below which a round has no outer step.
        reason_without_stragglers: Why a slow worker cannot get asynchronous rounds; None if it can.
        widest_tuned_dtype: The widest wire dtype that the auto-tuner chooses.
        may_choose_top_k: Whether the server may give a slow link top-k messages. The options must leave that open, and
            only the delay-corrected merge keeps the changes that such a message omits.
        may_take_turns: Whether workers with slow uploads may take turns. Shards could disagree about that.
        saves_cpu_time: Whether the auto-tuner prefers fewer rounds, because their CPU time delays the end of a script.
        tunes_early: Whether the workers report their speeds so soon that the auto-tuner need not wait for heartbeats.
        spares_lone_worker: Whether a lone worker beside the server gets rare and lossless rounds.
        saves_consistent_models: Whether that worker sends each sweep from one copy of its model, and checkpoints wait
            for the end of a sweep. Only the delay-corrected merge keeps the steps that follow such a copy.
    """

    method: str
    merge: str
    aggregation: Aggregation
    aggregation_for_different_data: Aggregation
    detects_different_data: bool
    paces_sites: bool
    weighs_by_batch_size: bool
    needs_every_update: bool
    counts_unchanged_buffers: bool
    guards_divergence: bool
    scales_optimizer: bool
    has_outer_momentum: bool
    whitens: bool
    outer_step_limited_by: str | None
    min_outer_step_speed: float
    reason_without_stragglers: str | None
    widest_tuned_dtype: WireDtype
    may_choose_top_k: bool
    may_take_turns: bool
    saves_cpu_time: bool
    tunes_early: bool
    spares_lone_worker: bool
    saves_consistent_models: bool

    @staticmethod
    @lru_cache(maxsize=16)
    def for_run(config: RunConfig) -> TrainingPolicy:
        """Return the policy of a run with these settings."""
        method = ":".join(takewhile(lambda part: "=" not in part, config.method.split(":")))
        is_default = method == LoscarSgd.name
        is_paper = method == PaperLoscarSgd.name
        splits_work = config.split_work
        merge = config.merge.value if is_default or is_paper else method

        # A fixed schedule asks for reproducible runs, in which nothing depends on the time of a message.
        paces_sites = is_default and not splits_work and not config.has_fixed_sync_schedule

        leaves_encoding_open = (config.selection, config.density, config.wire_dtype) == (None, None, None)
        asks_for_top_k = config.selection is SelectionKind.TOPK and not config.has_fixed_sync_schedule
        allows_top_k = leaves_encoding_open or asks_for_top_k

        limited_by = _find_setting_without_outer_step(config, method)
        has_outer_momentum = limited_by is None
        if limited_by is None and config.selection in (SelectionKind.RANDOM, SelectionKind.SWEEP):
            limited_by = f"--selection {config.selection.value}"
            # Scattered coordinates form no rows to whiten. Scaled optimizers still need the momentum, because they make
            # up for only part of the omitted steps.
            has_outer_momentum = splits_work

        keeps_unsent_changes = is_default and merge == MergeKind.DELAY_CORRECTED.value
        has_default_rounds = leaves_encoding_open and config.has_automatic_pace and config.shard.count == 1
        has_default_rule = keeps_unsent_changes and limited_by is None and config.aggregation is None

        return TrainingPolicy(
            method=method,
            merge=merge,
            aggregation=config.aggregation or (Aggregation.ADAPTIVE if is_default else Aggregation.MEAN),
            aggregation_for_different_data=config.aggregation
            or (Aggregation.EQUAL if is_default else Aggregation.MEAN),
            detects_different_data=paces_sites and config.aggregation is None and not config.drift_correction,
            paces_sites=paces_sites,
            weighs_by_batch_size=not splits_work,
            needs_every_update=splits_work,
            counts_unchanged_buffers=not splits_work,
            guards_divergence=not is_paper,
            scales_optimizer=splits_work,
            has_outer_momentum=has_outer_momentum,
            whitens=limited_by is None,
            outer_step_limited_by=limited_by,
            min_outer_step_speed=MIN_TOTAL_SPEED_SPLIT_WORK if splits_work else 0.0,
            reason_without_stragglers=_find_reason_without_stragglers(config, method),
            # With error feedback, more than eight bits do not improve the model, and their CPU time delays a script.
            widest_tuned_dtype=WireDtype.INT8 if splits_work else WireDtype.FLOAT32,
            may_choose_top_k=keeps_unsent_changes and allows_top_k,
            may_take_turns=splits_work and has_default_rounds and has_default_rule,
            saves_cpu_time=splits_work,
            tunes_early=splits_work,
            spares_lone_worker=splits_work,
            saves_consistent_models=splits_work
            and merge == MergeKind.DELAY_CORRECTED.value
            and config.shard.count == 1,
        )

    def learning_rate_factor(self, num_workers: float, stride: float) -> float:
        """Return the factor for the learning rates of workers that split a script's work.

        A higher rate also amplifies the steps in steep directions, whereas the whitening amplifies only those in flat
        ones. A run that whitens therefore leaves most of the scaling to the server. Other runs follow the square root
        rule (Malladi et al., arXiv 2205.10287), up to twice the script's rate.

        Args:
            num_workers: Inverse of the fastest worker's share of the micro-batches, at least 1.
            stride: Number of the script's steps for each update of that worker, from 1 to `num_workers`.

        Example:
            >>> policy = TrainingPolicy.for_run(RunConfig(split_work=True))
            >>> round(policy.learning_rate_factor(num_workers=4, stride=4), 2)
            1.41
        """
        if self.whitens:
            return math.pow(min(num_workers, MAX_SCALED_WORKERS), 1 / 4)
        return min(math.sqrt(stride), 2.0)

    def describe_omissions(self) -> list[str]:
        """Return log lines that name the parts of the default training rule which this run lacks."""
        lines = []
        if not self.has_outer_momentum:
            lines.append(f"the outer step is off because of {self.outer_step_limited_by}")
            if self.scales_optimizer:
                lines.append("without the outer step, higher learning rates make up for only part of the omitted steps")
        elif not self.whitens:
            lines.append(f"the outer step has momentum but no whitening because of {self.outer_step_limited_by}")
        if self.method == PaperLoscarSgd.name:
            lines.append("--method paper has no divergence guard and no asynchronous updates")
        return lines


def _find_setting_without_outer_step(config: RunConfig, method: str) -> str | None:
    if method != LoscarSgd.name:
        return f"--method {method}"
    if config.outer_step is OuterStepMode.OFF:
        return "--outer-step off"
    if config.aggregation is Aggregation.MEAN:
        return "--aggregation mean"
    return None


def _find_reason_without_stragglers(config: RunConfig, method: str) -> str | None:
    if method == PaperLoscarSgd.name:
        return "--method paper asks for rounds in which all workers take part"
    if config.has_fixed_sync_schedule:
        return "fixed local or overlap steps ask for rounds in which all workers take part"
    return None
