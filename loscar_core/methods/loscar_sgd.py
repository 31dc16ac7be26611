"""LOSCAR-SGD (arXiv 2605.20866): Local SGD with sparse averages, during which the workers keep training.

There are n workers and d coordinates. Worker i begins a round with the model xᵢ:

1. Select a set S of K = p·d coordinates, uniformly at random and the same for all workers.
       `loscar_core.selection.selectors.select_indexer`
2. Take Nᵢ local steps w ← w − η gᵢ(w), which lead from xᵢ to yᵢ. The user's optimizer takes them, until a round is due.
       `loscar_core.worker.sync_schedule.SyncSchedule.next_action`
3. Send yᵢ on S.
       `loscar_core.worker.contribution_builder.ContributionBuilder.build`
4. Take Qᵢ overlap steps while the messages are in flight, which lead from yᵢ to zᵢ.
       `loscar._sync.model_sync.ModelSync.advance`
5. Meanwhile, the server computes the average m̄ = (1/n) Σ yᵢ on S.
       `loscar_core.server.aggregation.update_rule.aggregate`
6. Merge the late average: xᵢ ← m̄ + (zᵢ − yᵢ) on S, and xᵢ ← zᵢ elsewhere.
       `loscar_core.methods.loscar_sgd.merge`

`--method paper` runs exactly this round. The default method has the same merge, but selects consecutive ranges in step
1, quantizes in step 3, and adds weights and an outer step to step 5. These additions are listed in
`loscar_core.protocol.training_policy.TrainingPolicy`. On a slow link or with `--selection topk`, each worker sends only
its k largest changes on S in step 3, as index/value pairs (`loscar_core.compression.sparse.select_largest`).

The messages carry differences instead of weights. Let a and a_new = m̄ be the global model before and after the round,
of which every worker has a replica. A worker sends δ̂ = y − a, so the merges on S are:

    delay-corrected   z ← z + ((a_new − a) − δ̂)    the paper's m̄ + (z − y), which keeps the overlap steps
    overwrite         z ← a_new                    the naive merge, for comparison

If δ̂ is quantized, its error stays in z − a_new and is sent in a later round.

Every merge has the form z ← keep · z + values. The I/O thread computes `values` when the aggregate arrives, so the
training thread only has to copy one array to the model's device and add it.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from loscar_core.backports import StrEnum
from loscar_core.compression.codecs import Floats
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError
from loscar_core.methods.base import Aggregation, Merge, MergeInput, Method, OuterStepMode
from loscar_core.selection.selectors import SelectionKind


class MergeKind(StrEnum):
    """How a worker applies a late average: keeping the steps that it has taken since, or overwriting them."""

    DELAY_CORRECTED = "delay-corrected"
    OVERWRITE = "overwrite"


def merge(kind: MergeKind, replica: Floats, new_replica: Floats, sent: Floats | None) -> Merge:
    """Return the delay-corrected or the overwriting merge for one round. All arrays are float32 of shape (K,).

    The paper's z ← m̄ + (z − y) adds m̄ − y to the local model z, where m̄ is `new_replica` and y is `replica + sent`.

    Args:
        replica: The global model before the round.
        new_replica: The global model after the round. Its memory is reused for the result.
        sent: This worker's contribution, with zeros where the aggregate does not contain it; None if it contains none.
    """
    if kind is MergeKind.OVERWRITE:
        return Merge(new_replica, keep=0.0)
    change = np.subtract(new_replica, replica, out=new_replica)
    if sent is not None:
        change -= sent
    return Merge(change)


@dataclass(frozen=True)
class LoscarSgd(Method, built_in_name="loscar"):
    """Sparse Local SGD that trains while rounds are in flight. `kind` selects how the late aggregate is merged."""

    has_merge_setting = True

    kind: MergeKind = field(default=MergeKind.DELAY_CORRECTED, metadata={"option": False})

    def merge(self, merge_input: MergeInput) -> Merge:
        return merge(self.kind, merge_input.replica, merge_input.new_replica, merge_input.sent)


@dataclass(frozen=True)
class PaperLoscarSgd(LoscarSgd, built_in_name="paper"):
    """LOSCAR-SGD as published: the plain mean of random coordinates, without quantization or an outer step."""

    fixed = {"aggregation": Aggregation.MEAN, "outer_step": OuterStepMode.OFF, "wire_dtype": WireDtype.FLOAT32}
    defaults = {"density": 0.3, "selection": SelectionKind.RANDOM}

    def check_selection(self, selection: SelectionKind | None) -> None:
        if selection not in (SelectionKind.RANDOM, SelectionKind.TOPK):
            given = "auto" if selection is None else selection.value
            raise ConfigError(
                f"--selection must be random or topk with --method paper, got {given}; --density 1 sends all weights"
            )


def rejoin_projection_factor(progress_dot_gain: float, gain_dot_gain: float) -> float:
    """Return the factor β with which a worker rejoins after an absence, in x = c + u − βg.

    Here c is the current global model, u is the worker's unsent local change, and g is the change of the global model
    during the absence. β = clip(⟨u, g⟩ / ⟨g, g⟩, 0, 1) removes the progress that the other workers have made too. After
    a long absence, u and g point in nearly the same direction, so x = c + u would overshoot.

    Args:
        progress_dot_gain: ⟨u, g⟩.
        gain_dot_gain: ⟨g, g⟩.
    """
    if not gain_dot_gain > 0:  # Also true for NaN.
        return 0.0
    return min(1.0, max(0.0, progress_dot_gain / gain_dot_gain))
