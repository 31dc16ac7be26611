"""Chooses how a worker takes part in a run, from its current measurements. All functions here are pure.

Two questions decide. First, can the worker's link carry enough averages of the model during the run, with dense
messages or at least with top-k messages? Second, would the synchronous rounds have to wait for this worker?

Measurements are noisy and a change can cost a download, so a worker needs more to gain a place than to keep it.
`coordination/link_verdict.py` collects the measurements, and `StragglerTable` moves the workers.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from loscar_core.protocol.link_speed import LinkSpeed
from loscar_core.split_work.loop_end import MAX_SPENT_SAVINGS

MIN_AVERAGES_TO_JOIN, MIN_AVERAGES_TO_STAY = 16, 8
"""With fewer averages of each weight in a run, a further machine makes the model worse (docs/development/design.md)."""

HARMLESS_S = 2.0
"""A link that needs less for an average and for the final exchange suits any run."""

MAX_DOWNLOAD_FRACTION = 0.1
"""A worker prefers top-k messages if dense ones need a download that would take more of the remaining time."""

ASSUMED_STEPS = 800
"""Steps that a script of unknown length is assumed to take when a worker could join it with top-k messages.

Such a worker delays neither the rounds nor the end by much, so a wrong guess costs less than waiting for certainty.
"""

STRAGGLER_LATENCY_RATIO = 3.0
"""Minimum ratio of a straggler's latency to the median latency."""

MIN_STRAGGLER_DELAY_S, MIN_STRAGGLER_DELAY_STEPS = 0.5, 3.0
"""Minimum delay that a straggler causes per sweep of the model, in seconds and in steps of the fastest worker."""

LIMITED_STRAGGLER_LATENCY_RATIO, LIMITED_STRAGGLER_DELAY_FACTOR = 1.25, 0.1
"""The lower ratio and the factor on the delay for a worker with a bandwidth limit, which must not slow the others."""


class Participation(Enum):
    """How a worker takes part in a run."""

    SYNCHRONOUS = auto()
    """It takes part in the rounds that the workers share."""
    ASYNCHRONOUS = auto()
    """It is a straggler, and has rounds of its own with dense messages."""
    ASYNCHRONOUS_TOP_K = auto()
    """It is a straggler, and has rounds of its own with top-k messages."""
    NONE = auto()
    """It gets no work. A member leaves once its updates have arrived, and then waits for a faster link."""

    @property
    def is_asynchronous(self) -> bool:
        return self in (Participation.ASYNCHRONOUS, Participation.ASYNCHRONOUS_TOP_K)


class Harm(Enum):
    """Why a link does not suit a run."""

    UNKNOWN = auto()
    """The link could do harm, and the workers have yet to report their speeds."""
    WORSE_MODEL = auto()
    LONGER_RUN = auto()


class TransferTimes(NamedTuple):
    """Seconds that a link needs for one average of the whole model, for a first download, and for the last update."""

    sweep_s: float
    download_s: float
    final_s: float


class Outlook(NamedTuple):
    """What a run can expect from a further worker that is as fast as its fastest one.

    Attributes:
        total_s: Duration of the whole run with that worker.
        remaining_s: Seconds until the end without that worker.
        share: The fraction of the work that it would take.
        is_length_known: If False, the totals cover the run so far, and the run is assumed to last as long again.
        done_s: Seconds that the present workers would need for the steps so far.
        step_s: Seconds per step of the fastest worker.
    """

    total_s: float
    remaining_s: float
    share: float
    is_length_known: bool
    done_s: float
    step_s: float

    def with_min_length(self) -> Outlook:
        """Return this outlook for a run of at least `ASSUMED_STEPS` steps, unless its length is known."""
        alone_s = 0.0 if self.is_length_known else ASSUMED_STEPS * self.step_s
        return self._replace(total_s=max(self.total_s, alone_s / 2), remaining_s=max(self.remaining_s, alone_s))


class SweepLatency(NamedTuple):
    """How long the synchronous rounds of one sweep would wait for a worker.

    Attributes:
        own_s: Seconds that they would wait for this worker.
        median_s: Seconds that they wait for the median worker.
        free_s: Seconds of waiting that only shorten the pauses between the rounds.
        step_s: Seconds per step of the fastest worker.
        is_limited: Whether this worker has a bandwidth limit, and the median is that of workers without one.
        has_enough_peers: Whether `ServerLimits.min_sync_workers` other workers are in those rounds.
    """

    own_s: float
    median_s: float = 0.0
    free_s: float = 0.0
    step_s: float = 0.0
    is_limited: bool = False
    has_enough_peers: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurements:
    """What the server knows now about a worker and its run.

    Attributes:
        dense: The link's times with dense messages.
        top_k: Its times with the smallest top-k messages; None if the worker cannot have these.
        outlook: The run's length; None if the server cannot estimate it yet.
        latency: None while the worker has had too few rounds to be compared with the others.
        is_bottleneck: Whether this link limits the synchronous rounds, and not the server or the other links.
        has_fallen_behind: Whether it has missed the last round while its link was busy.
        has_trained: Whether it has been a member before. The others must then not pause for its download.
        is_needed: Whether no other worker could run the synchronous rounds.
        may_exclude: Whether the run may do without a worker that can have top-k messages. A site may have data that
            no other worker has.
    """

    dense: TransferTimes
    top_k: TransferTimes | None
    outlook: Outlook | None
    latency: SweepLatency | None = None
    is_bottleneck: bool = True
    has_fallen_behind: bool = False
    has_trained: bool = False
    is_needed: bool = False
    may_exclude: bool = True


@dataclass(slots=True)
class LinkRecord:
    """The link of one worker process, which outlives its streams.

    Attributes:
        vector_checksum: Checksum of the model with which the worker has first asked to join; None once it has joined.
        participation: The latest choice.
        is_admitted: Whether the worker may join. A member that has been excluded may until its updates have arrived.
        speed: The probe on which its admission or refusal rests, or None.
        asked_s: Server time at which the worker last asked for admission with a measurement, or None.
        obstacle: The warning that says why the worker gets no work; empty if there is none.
        num_dismissals: How often it has had to leave because of its link.
        retry_s: Server time before which it is not admitted again.
    """

    name: str
    vector_checksum: int | None
    participation: Participation = Participation.SYNCHRONOUS
    is_admitted: bool = True
    speed: LinkSpeed | None = None
    asked_s: float | None = None
    obstacle: str = ""
    num_dismissals: int = 0
    retry_s: float = 0.0


def choose_participation(current: Participation, measured: Measurements) -> Participation:
    """Return how a worker should take part. `current` is `NONE` for a worker that has yet to join.

    Example:
        >>> outlook = Outlook(total_s=100, remaining_s=200, share=0.5, is_length_known=True, done_s=0, step_s=0.1)
        >>> slow = Measurements(dense=TransferTimes(20, 0, 80), top_k=TransferTimes(4, 0, 4), outlook=outlook)
        >>> choose_participation(Participation.SYNCHRONOUS, slow).name
        'ASYNCHRONOUS_TOP_K'
    """
    if measured.is_needed:
        return Participation.SYNCHRONOUS
    dense, outlook = measured.dense, measured.outlook

    if current is Participation.NONE:
        suits_top_k = find_top_k_harm(measured, is_in_use=False) is None
        if find_harm(dense, outlook, is_in_use=False) is None and not (suits_top_k and _is_download_long(measured)):
            return Participation.SYNCHRONOUS
        has_top_k = measured.top_k is not None and outlook is not None
        if not suits_top_k and (measured.may_exclude or not has_top_k):
            return Participation.NONE
        # If all links are slow, the auto-tuner gives the synchronous rounds top-k messages.
        return Participation.ASYNCHRONOUS_TOP_K if measured.is_bottleneck else Participation.SYNCHRONOUS

    if current is Participation.ASYNCHRONOUS_TOP_K:
        if measured.latency and find_harm(dense, outlook, is_in_use=False) is None and not _is_download_long(measured):
            return _choose_dense_rounds(current, measured.latency)
        is_harmful = measured.is_bottleneck and find_top_k_harm(measured, is_in_use=True)
        return Participation.NONE if is_harmful and measured.may_exclude else current

    # A missed round shows no rate, and the worker would miss the next ones too.
    if measured.is_bottleneck and measured.has_fallen_behind:
        return Participation.ASYNCHRONOUS_TOP_K if measured.top_k and outlook else Participation.ASYNCHRONOUS

    # Even if top-k messages should prove too slow as well, they deliver the worker's unsent training soonest.
    if measured.is_bottleneck and find_harm(dense, outlook, is_in_use=True):
        return Participation.ASYNCHRONOUS_TOP_K if measured.top_k else Participation.NONE
    return _choose_dense_rounds(current, measured.latency) if measured.latency else current


def find_harm(times: TransferTimes, outlook: Outlook | None, *, is_in_use: bool) -> Harm | None:
    """Return why messages with these times would harm the run, or None. `is_in_use` if the worker already has them."""
    if is_in_use:
        is_too_slow = outlook is not None and times.sweep_s > max(HARMLESS_S, outlook.total_s / MIN_AVERAGES_TO_STAY)
        return Harm.WORSE_MODEL if is_too_slow else None
    if max(times.sweep_s, times.final_s, times.download_s / 4) <= HARMLESS_S:  # A download is in float32.
        return None
    if outlook is None:
        return Harm.UNKNOWN
    if times.sweep_s > outlook.total_s / MIN_AVERAGES_TO_JOIN:
        return Harm.WORSE_MODEL
    saved_s = outlook.share * (outlook.remaining_s - times.download_s)
    return Harm.LONGER_RUN if times.final_s > MAX_SPENT_SAVINGS * saved_s else None


def find_top_k_harm(measured: Measurements, *, is_in_use: bool) -> Harm | None:
    """Return why top-k messages would harm the run, or None. That is unknown without them or without an outlook."""
    if measured.top_k is None or measured.outlook is None:
        return None if is_in_use else Harm.UNKNOWN
    return find_harm(measured.top_k, measured.outlook.with_min_length(), is_in_use=is_in_use)


def _is_download_long(measured: Measurements) -> bool:
    """Return whether dense messages need a download that takes too much of the run, and top-k messages help."""
    if measured.top_k is None or measured.outlook is None or measured.dense.final_s <= HARMLESS_S:
        return False
    unavoidable_s = 0.0 if measured.has_trained else measured.top_k.download_s
    return measured.dense.download_s - unavoidable_s > MAX_DOWNLOAD_FRACTION * measured.outlook.remaining_s


def _choose_dense_rounds(current: Participation, latency: SweepLatency) -> Participation:
    """Return `ASYNCHRONOUS` if the synchronous rounds would wait too long for a worker, and otherwise `SYNCHRONOUS`."""
    ratio, usual_s = STRAGGLER_LATENCY_RATIO, max(latency.median_s, latency.free_s)
    min_delay_s = max(MIN_STRAGGLER_DELAY_S, MIN_STRAGGLER_DELAY_STEPS * latency.step_s)
    if latency.is_limited:
        ratio, usual_s = LIMITED_STRAGGLER_LATENCY_RATIO, latency.median_s
        min_delay_s *= LIMITED_STRAGGLER_DELAY_FACTOR
    delays_rounds = latency.own_s >= max(ratio * latency.median_s, usual_s + min_delay_s)
    may_stay_away = latency.has_enough_peers or current is Participation.ASYNCHRONOUS
    return Participation.ASYNCHRONOUS if delays_rounds and may_stay_away else Participation.SYNCHRONOUS
