"""Compares the training loop of a worker with the run's reference loop, which is usually the main worker's.

Machines can share a script's work only if step k means the same samples and settings on all of them. Each check in
this module looks for one way in which that is false, and raises ConfigError or describes it.
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterator
from itertools import islice
from statistics import mode

from loscar_core.errors import ConfigError
from loscar_core.split_work.micro_batches import (
    MicroBatchReport,
    StepFingerprint,
    behind_run_error,
)
from loscar_core.split_work.scheduled_worker import ScheduledWorker
from loscar_core.split_work.script_comparison import (
    DATA_KEY,
    NO_STATE,
    STATE_SETTING_PREFIX,
    UNSEEN_BATCHES_SETTING,
    SettingDifference,
    iter_differences,
    list_allowed_keys,
)
from loscar_core.split_work.sketches import find_different_tensors
from loscar_core.units import ceil_div

NUM_COMPARED_STEPS = 4
"""Loops differ if this many steps in a row do. A single step may differ by chance."""

MAX_UNCOMPARED_STEPS = 16
"""Only some steps have a sketch, but two loops with more common steps than this should both have one."""

MAX_SCHEDULE_LAG_STEPS, RATE_TOLERANCE = 8, 0.05
"""Some loops omit their scheduler's step after an overflow, which only the machine that computes the step notices."""

MAX_REPORTED_DIFFERENCES = 8
MAX_SUGGESTED_BATCH_SIZE = 1 << 16

OTHER_SAMPLES = "its dataset has other samples than the run's at the same indices"


def _refusal(reference: ScheduledWorker, difference: str, remedy: str = "Use the same command") -> ConfigError:
    if reference.disconnected_s is None:
        return ConfigError(
            f"cannot split the work with worker {reference.name}: {difference}. {remedy} on all machines"
        )
    return ConfigError(f"cannot continue this run: {difference}. {remedy} as before, or give a new --run-name")


def require_same_settings(worker: ScheduledWorker, reference: ScheduledWorker) -> None:
    """Raise ConfigError if a joining script certainly trains in another way."""
    _require_same_start(worker, reference)
    differences = sorted(iter_differences(worker.settings, reference.settings), key=lambda d: not d.must_match)
    if differences and differences[0].must_match:
        raise _refusal(reference, _list_differences(differences), "Use the same command and settings")


def _require_same_start(worker: ScheduledWorker, reference: ScheduledWorker) -> None:
    """Raise ConfigError if two scripts have started at the same step, but not from the same checkpoint."""
    # A run whose checkpoint describes no start has begun with a new optimizer.
    starts = _list_loaded_states(reference) or {f"{STATE_SETTING_PREFIX}0": NO_STATE}
    for name, ours in _list_loaded_states(worker).items():
        theirs = starts.get(name, ours)
        if ours == theirs:
            continue
        if theirs == NO_STATE:
            difference = "this script has loaded an optimizer's state from elsewhere, but the run has begun without one"
            raise _refusal(reference, difference, "Start without a checkpoint")
        loaded = "no optimizer's state" if ours == NO_STATE else "another state of the optimizer"
        difference = f"the run has begun from a checkpoint, but this script has loaded {loaded}"
        raise _refusal(reference, difference, "Load a copy of the same checkpoint")


def _list_loaded_states(worker: ScheduledWorker) -> dict[str, str]:
    return {name: setting.value for name, setting in worker.settings.items() if name.startswith(STATE_SETTING_PREFIX)}


def compare_scripts(worker: ScheduledWorker, other: ScheduledWorker) -> str | None:
    """Find files and arguments that differ, and return them with the remedy."""
    differences = list(iter_differences(worker.settings, other.settings))
    if not differences:
        return None
    keys = ",".join(f"{difference.key}=" for difference in differences if not difference.must_match)
    return (
        f"{_list_differences(differences)}. Use the same files and arguments on all machines. If this difference does "
        f"not change the training, allow it with --metadata {shlex.quote(keys)}"
    )


def _list_differences(differences: list[SettingDifference]) -> str:
    return "; ".join(difference.text for difference in differences[:MAX_REPORTED_DIFFERENCES])


def compare_probes(worker: ScheduledWorker, reference: ScheduledWorker) -> bool | None:
    """Return whether the datasets of a joining script have the run's samples, or None if that is unknown.

    Raises:
        ConfigError: If the datasets differ, although both loops have started at the same step. A script that resumes
            from its own checkpoint may be in another stage of a curriculum, so its difference is only returned.
    """
    if not worker.probes or len(worker.probes) != len(reference.probes):
        return None
    for own, other in zip(worker.probes, reference.probes, strict=True):
        if own.dataset_size != other.dataset_size:
            error = _dataset_size_error(reference, own.dataset_size, other.dataset_size)
        elif any(map(find_different_tensors, own.batches, other.batches)):
            error = _refusal(reference, OTHER_SAMPLES, "Sort lists of files, seed random splits, and use the same data")
        else:
            continue
        if own.step == other.step:
            raise error
        return False
    return True if all(probe.batches for probe in worker.probes + reference.probes) else None


def _dataset_size_error(reference: ScheduledWorker, ours: int, theirs: int) -> ConfigError:
    return _refusal(reference, f"this script's dataset has {ours} samples instead of {theirs}", "Use the same data")


class CommonSteps:
    """The steps of which both loops have reported a fingerprint.

    Args:
        has_trained: Whether `worker` has taken an optimizer step in the run, as opposed to only skipping forward.

    Attributes:
        latest: The latest `NUM_COMPARED_STEPS` pairs of fingerprints, newest first, or none if there are fewer.
    """

    def __init__(self, worker: ScheduledWorker, reference: ScheduledWorker, *, has_trained: bool) -> None:
        self.worker = worker
        self.reference = reference
        self.has_trained = has_trained
        pairs = list(islice(self, NUM_COMPARED_STEPS))
        self.latest = pairs if len(pairs) == NUM_COMPARED_STEPS else []

    def __iter__(self) -> Iterator[tuple[StepFingerprint, StepFingerprint]]:
        """Yield the worker's and the reference's fingerprint of each common step, newest first."""
        ours, theirs = self.worker.steps, self.reference.steps
        return ((ours[step], theirs[step]) for step in reversed(ours) if step in theirs)

    def values(self, field: str) -> list[tuple[int, int]]:
        """Return both loops' values of a field in the latest steps. The value 0 means that it is unknown."""
        return [(getattr(own, field), getattr(other, field)) for own, other in self.latest]

    def always_differ(self, field: str) -> bool:
        return bool(self.latest) and all(0 != own != other != 0 for own, other in self.values(field))

    def always_equal(self, field: str) -> bool:
        return all(own == other for own, other in self.values(field))


# --- Differences for which a worker is refused --------------------------------------------------------------


def require_same_training(steps: CommonSteps) -> None:
    """Raise ConfigError if two loops differ so much that they cannot share the work."""
    _check_dataset(steps)
    _check_samples_per_step(steps)
    _check_length(steps)
    _check_learning_rate(steps)
    _check_epoch_boundaries(steps)


def _check_length(steps: CommonSteps) -> None:
    ours, theirs = steps.worker.report.total_steps, steps.reference.report.total_steps
    if 0 != ours != theirs != 0:
        raise _refusal(steps.reference, f"this script takes {ours} steps instead of {theirs}")


def _check_dataset(steps: CommonSteps) -> None:
    if steps.always_differ("dataset_size"):
        raise _dataset_size_error(steps.reference, *steps.values("dataset_size")[0])


def _check_samples_per_step(steps: CommonSteps) -> None:
    report = steps.worker.report
    ours, theirs = report.samples_per_step, steps.reference.report.samples_per_step
    if len(set(steps.values("num_samples"))) == 1 and steps.always_differ("num_samples"):
        ours, theirs = steps.values("num_samples")[0]
    if not 0 != ours != theirs != 0:
        return
    difference = f"this script has {ours} samples in a step instead of {theirs}"
    remedy = _suggest_batch_size(report, ours, theirs, steps.reference.report)
    raise _refusal(
        steps.reference, f"{difference}. {remedy}", "Use the same product of batch size, accumulation and ranks"
    )


def _suggest_batch_size(own: MicroBatchReport, ours: int, theirs: int, other: MicroBatchReport) -> str:
    """Return arguments with which the steps of two loops, which have `ours` and `theirs` samples, would be equal."""
    own_ranks, other_ranks = max(1, own.num_ranks), max(1, other.num_ranks)
    multiple = math.lcm(own_ranks, other_ranks)
    target = multiple * ceil_div(theirs, multiple)

    def describe(ranks: int, per_step: int, samples: int) -> str:
        # A larger batch than the current one may not fit on the GPU.
        limit = min(MAX_SUGGESTED_BATCH_SIZE, max(1, samples // (ranks * per_step)))
        size = max(size for size in range(1, limit + 1) if target // ranks % size == 0)
        return f"per_device_train_batch_size={size} and gradient_accumulation_steps={target // ranks // size}"

    advice = f"Here, {describe(own_ranks, own.per_step, ours)} would fit"
    if target == theirs:
        return advice
    return f"{advice} a new run whose main worker has {describe(other_ranks, other.per_step, theirs)}"


def _check_learning_rate(steps: CommonSteps) -> None:
    """Find a script that has lowered its rate while skipping, because all of its evaluations saw the same model."""
    if steps.has_trained or not steps.latest:
        return
    own, other = steps.latest[0]
    if _has_other_rate(own, steps.reference):
        raise behind_run_error(f"has set a learning rate of {own.learning_rate:.3g}, not {other.learning_rate:.3g},")


def _check_epoch_boundaries(steps: CommonSteps) -> None:
    """Find a script whose other size of micro-batches has shifted its epochs."""
    if not (steps.always_differ("num_micro_batches") and steps.always_differ("first_sample")):
        return
    difference = (
        f"with {_describe_division(steps)}, this script reads other samples in step {steps.latest[0][0].step + 1}, so "
        "its epochs have another number of steps or another order"
    )
    remedy = "Cut the dataset to a multiple of the samples per step, or use the same batch size"
    raise _refusal(steps.reference, difference, remedy)


# --- Differences for which a worker gets no work ------------------------------------------------------------


def compare_inputs(steps: CommonSteps) -> str | None:
    """Find a loop that reads other data than the run or has another learning rate, and return that with the remedy."""
    if DATA_KEY in list_allowed_keys(steps.worker.settings, steps.reference.settings):
        return None
    is_concurrent = steps.reference.disconnected_s is None  # Otherwise no two workers can miss the same samples.
    if UNSEEN_BATCHES_SETTING in steps.worker.settings and steps.worker is not steps.reference:
        difference = (
            "should_compute() sees no batch, so all machines might load the same ones after that call. Load each batch "
            "first, and call should_compute(batch)"
        )
    elif (step := steps.worker.data.different_step) is not None:
        difference = f"its inputs have other values in step {step + 1}. Use the same data, and seed all generators"
    elif is_concurrent and _has_other_order(steps):
        difference = (
            f"it reads other batches from step {steps.latest[-1][0].step + 1} on or earlier. Seed the shuffle with the "
            "epoch's number, and let a parallel loader keep the order"
        )
    elif is_concurrent and steps.latest and all(_has_other_rate(own, steps.reference) for own, _ in steps.latest):
        difference = "its script has set another learning rate. Derive the rate from the step, or use ReduceLROnPlateau"
    else:
        return None
    return f"{difference}. If this difference is intended, allow it with --metadata {DATA_KEY}="


def _has_other_order(steps: CommonSteps) -> bool:
    """Return whether a data loader draws other indices. Ranks divide a step in their own way."""
    has_same_starts = all(0 != own == other for own, other in steps.values("first_sample"))
    return steps.always_differ("order") and steps.always_equal("num_micro_batches") and not has_same_starts


# --- Inputs that are only known to come from the same script and files --------------------------------------


def check_comparability(steps: CommonSteps) -> str | None:
    """Find a loop whose data are neither known to be the run's, nor known to differ."""
    name, data = steps.worker.name, steps.worker.data
    has_indices = any(map(all, steps.values("first_sample")))
    if not has_indices and steps.always_differ("num_micro_batches"):
        return (
            f"worker {name} has {_describe_division(steps)}, and its samples cannot be compared with the run's. Unless "
            "its epochs have the same order and number of steps, samples are repeated and missed"
        )

    if data.has_equal_probes and data.different_tensors:
        return None  # The worker finds the cause by itself.
    if data.different_step is not None:
        reason = f"they have other values in step {data.different_step + 1}"
    elif data.augmented_step is not None:
        reason = f"they have other values in step {data.augmented_step + 1}, which may be due to random augmentation"
    elif data.has_equal_probes is False:
        reason = "its dataset has other samples, which may be due to starting at another step"
    elif not (data.has_equal_probes or data.has_compared_values) and any(islice(steps, MAX_UNCOMPARED_STEPS, None)):
        reason = "the two have no batch of tensors in common"
    else:
        return None
    return (
        f"the inputs of worker {name} cannot be compared with the run's: {reason}. Check that it has the same data, "
        "and reads them in the same order (docs/scripts.md#differences-between-machines)"
    )


def _describe_division(steps: CommonSteps) -> str:
    ours, theirs = mode(steps.values("num_micro_batches"))  # The last step of an epoch may have another number.
    has_ranks = max(steps.worker.report.num_ranks, steps.reference.report.num_ranks) > 1
    return f"{ours} micro-batches per step{' on all ranks' * has_ranks} instead of {theirs}"


def _has_other_rate(own: StepFingerprint, reference: ScheduledWorker) -> bool:
    nearby = range(own.step - MAX_SCHEDULE_LAG_STEPS, own.step + MAX_SCHEDULE_LAG_STEPS + 1)
    rates = [reference.steps[step].learning_rate for step in nearby if step in reference.steps]
    margin = max(rates) - min(rates) + RATE_TOLERANCE * max(rates)
    are_known = own.learning_rate > 0 and max(rates) > 0
    return are_known and abs(own.learning_rate - reference.steps[own.step].learning_rate) > margin
