"""Compares the training loop of a worker with the run's reference loop, which is usually the main worker's.

Machines can share a script's work only if step k means the same samples and settings on all of them. Each check in
this module looks for one way in which that is false, and returns the difference or None.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from statistics import mode

from loscar_core.errors import ConfigError, LoscarError
from loscar_core.split_work.micro_batches import (
    StepFingerprint,
    behind_run_error,
)
from loscar_core.split_work.scheduled_worker import ScheduledWorker

NUM_COMPARED_STEPS = 4
"""Loops differ if this many steps in a row do. A single step may differ by chance."""

MAX_SCHEDULE_LAG_STEPS, RATE_TOLERANCE = 8, 0.05
"""Some loops omit their scheduler's step after an overflow, which only the machine that computes the step notices."""

MAX_REPORTED_DIFFERENCES = 8


def _refusal(reference: ScheduledWorker, difference: str, remedy: str = "Use the same command") -> ConfigError:
    if reference.disconnected_s is None:
        return ConfigError(
            f"cannot split the work with worker {reference.name}: {difference}. {remedy} on all machines"
        )
    return ConfigError(f"cannot continue this run: {difference}. {remedy} as before, or give a new --run-name")


def compare_settings(worker: ScheduledWorker, reference: ScheduledWorker) -> list[str]:
    """Raise ConfigError if a joining script trains in another way, and return warnings about other differences."""
    ours, theirs = worker.settings, reference.settings
    if not (ours and theirs):
        return []

    # A missing argument is a difference, whereas a resumed script may be unable to tell its other settings.
    refused: list[str] = []
    tolerated: list[str] = []
    for name, setting in (ours | theirs).items():
        our_value = ours[name].value if name in ours else "not given"
        their_value = theirs[name].value if name in theirs else "not given"
        is_comparable = setting.is_argument or (name in ours and name in theirs)
        if is_comparable and our_value != their_value:
            (refused if setting.must_match else tolerated).append(f"{name} is {our_value} instead of {their_value}")

    differences = refused + tolerated
    if refused:
        raise _refusal(
            reference, "; ".join(differences[:MAX_REPORTED_DIFFERENCES]), "Use the same command and settings"
        )
    other = f"worker {reference.name}" if reference.disconnected_s is None else "the run so far"
    return [f"worker {worker.name} differs from {other}: {text}" for text in differences[:MAX_REPORTED_DIFFERENCES]]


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

    @property
    def has_common_order(self) -> bool:
        """Whether both loops are known to have read the same indices in one of the latest steps."""
        return any(own == other != 0 for own, other in self.values("order"))


# --- Differences for which a worker is refused --------------------------------------------------------------


def _check_length(steps: CommonSteps) -> ConfigError | None:
    ours, theirs = steps.worker.report.total_steps, steps.reference.report.total_steps
    if 0 != ours != theirs != 0:
        return _refusal(steps.reference, f"this script takes {ours} steps instead of {theirs}")
    return None


def _check_dataset(steps: CommonSteps) -> ConfigError | None:
    if not steps.always_differ("dataset_size"):
        return None
    ours, theirs = steps.values("dataset_size")[0]
    return _refusal(
        steps.reference, f"this script's dataset has {ours} samples instead of {theirs}", "Use the same data"
    )


def _check_samples_per_step(steps: CommonSteps) -> ConfigError | None:
    has_fixed_sizes = len(set(steps.values("num_samples"))) == 1
    if not (has_fixed_sizes and steps.always_differ("num_samples")):
        return None
    own, other = steps.latest[0]
    difference = f"this script has {own.num_samples} samples in step {own.step + 1} instead of {other.num_samples}"
    return _refusal(steps.reference, difference, "Use the same product of batch size, accumulation and GPUs per worker")


def _check_learning_rate(steps: CommonSteps) -> LoscarError | None:
    """Find a script that has lowered its rate while skipping, because all of its evaluations saw the same model."""
    if steps.has_trained or not steps.latest:
        return None
    own, other = steps.latest[0]
    if not _has_other_rate(own, steps.reference):
        return None
    return behind_run_error(f"has set a learning rate of {own.learning_rate:.3g}, not {other.learning_rate:.3g},")


def _check_epoch_boundaries(steps: CommonSteps) -> ConfigError | None:
    """Find a script whose other size of micro-batches has shifted its epochs."""
    if not (steps.always_differ("num_micro_batches") and steps.always_differ("first_sample")):
        return None
    difference = (
        f"with {_describe_division(steps)}, this script reads other samples in step {steps.latest[0][0].step + 1}, so "
        "its epochs have another number of steps or another order"
    )
    remedy = "Cut the dataset to a multiple of the samples per step, or use the same batch size"
    return _refusal(steps.reference, difference, remedy)


REFUSING_CHECKS = _check_length, _check_dataset, _check_samples_per_step, _check_learning_rate, _check_epoch_boundaries


# --- Differences that cause a warning -----------------------------------------------------------------------


def _check_comparability(steps: CommonSteps) -> str | None:
    has_indices = any(map(all, steps.values("first_sample")))
    if has_indices or not steps.always_differ("num_micro_batches"):
        return None
    return (
        f"worker {steps.worker.name} has {_describe_division(steps)}, and its samples cannot be compared with the "
        "run's. Unless its epochs have the same order and number of steps, samples are repeated and missed"
    )


def _check_order(steps: CommonSteps) -> str | None:
    has_other_batches = steps.always_differ("order") or steps.always_differ("digest")
    if not has_other_batches or steps.has_common_order or not steps.always_equal("num_micro_batches"):
        return None

    # With independent orders and equal shares, a sample is in both halves, or in neither, with probability 1/4.
    newest, oldest = steps.latest[0][0], steps.latest[-1][0]
    if newest.order:
        count = f"In that order, about {newest.dataset_size // 4} of the {newest.dataset_size}"
    else:
        count = "Check that it has the same data. Unless only its augmentation differs, about 25% of the"
    return (
        f"worker {steps.worker.name} reads other batches than the run from step {oldest.step + 1} on or earlier. "
        f"{count} samples of each shared epoch are repeated, and as many are missed. "
        "To avoid that, seed the shuffle with the epoch's number, and let a parallel loader keep the order"
    )


WARNING_CHECKS = _check_comparability, _check_order


def has_other_values(steps: CommonSteps) -> bool:
    """Return whether the same indices give other samples. Only the worker can tell whether that is augmentation."""
    if not (steps.has_common_order and steps.always_equal("order") and steps.always_equal("num_micro_batches")):
        return False
    differ = (own.digest != other.digest for own, other in steps if own.digest and other.digest)  # Both have loaded.
    return sum(islice(differ, NUM_COMPARED_STEPS)) == NUM_COMPARED_STEPS and all(differ)


def _describe_division(steps: CommonSteps) -> str:
    ours, theirs = mode(steps.values("num_micro_batches"))  # The last step of an epoch may have another number.
    return f"{ours} micro-batches per step instead of {theirs}"


def _has_other_rate(own: StepFingerprint, reference: ScheduledWorker) -> bool:
    nearby = range(own.step - MAX_SCHEDULE_LAG_STEPS, own.step + MAX_SCHEDULE_LAG_STEPS + 1)
    rates = [reference.steps[step].learning_rate for step in nearby if step in reference.steps]
    margin = max(rates) - min(rates) + RATE_TOLERANCE * max(rates)
    are_known = own.learning_rate > 0 and max(rates) > 0
    return are_known and abs(own.learning_rate - reference.steps[own.step].learning_rate) > margin
