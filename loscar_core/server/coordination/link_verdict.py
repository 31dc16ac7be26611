"""Decides whether a worker's link is fast enough for a run that splits a script's work.

A worker measures its link before it joins, and becomes a member only if it would neither prolong the run nor make the
model worse. Until then it downloads nothing and takes part in no round, so the run goes on as if it did not exist.

A link that is too slow for dense rounds may still suit top-k messages. It is then a *thin link*, whose worker joins as
a straggler (straggler_aggregator.py).

A member is judged again only if the rounds show that its link has become much slower. If top-k does not suffice, it
leaves once its updates have arrived. Measurements are noisy, so only a large change can reverse a verdict.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple

from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.compression.sparse import estimate_payload_size
from loscar_core.errors import LinkPendingError, SlowLinkError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import Hello, LeaveReason
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.autotune import AutoTuner
from loscar_core.server.effects import CloseStream
from loscar_core.server.membership.member import Member
from loscar_core.server.rounds.straggler_aggregator import TOP_K_REPLY_FACTOR, StragglerAggregator
from loscar_core.server.state import ServerPhase, ServerState
from loscar_core.split_work.link_record import Admission, LinkRecord, LinkSpeed, ThinLink
from loscar_core.split_work.loop_end import MAX_SPENT_SAVINGS
from loscar_core.split_work.scheduled_worker import ScheduledWorker
from loscar_core.units import format_duration, format_rate

MIN_AVERAGES_TO_JOIN, MIN_AVERAGES_TO_STAY = 16, 8
"""With fewer averages of each weight in a run, a further machine makes the model worse (docs/development/design.md)."""

MAX_DOWNLOAD_FRACTION = 0.1
"""A late worker with the initial model uses top-k messages if a download would take more of the remaining time."""

ASSUMED_STEPS = 800
"""Steps that a script of unknown length is assumed to take when a worker could join it with top-k messages.

Such a worker delays neither the rounds nor the end by much, so a wrong guess costs less than waiting for certainty.
"""

HARMLESS_S = 2.0
"""A link that needs less for an average and for the final exchange suits any run, so its worker joins at once."""

SLOWEST_RATE = 8_000.0
"""Bytes per second, or 64 kbit/s. No link is measured for a model so small that even this rate is harmless."""

CHANGE_FACTOR = 2.0
"""Two rates count as different if one is this many times the other."""

MIN_TIMED_MICRO_BATCHES = 3
"""Number of micro-batches after its first step from which a loop reports its measured speed."""

LINK_REMEDY = "Use a faster connection, a longer run, or fewer trainable parameters, as with LoRA"
SERVER_REMEDY = "Run the server on the main worker's machine, as `loscar launch` does without --link"
LENGTH_REMEDY = "It joins once the run has lasted long enough. To decide now, start the run with --steps"


class Verdict(NamedTuple):
    """Whether a worker may join, and otherwise the reason, which is empty while the server cannot tell yet."""

    may_join: bool
    obstacle: str = ""
    thin_link: ThinLink | None = None


class _Objection(NamedTuple):
    """The parts of a sentence that says why a link does not suit the run."""

    harm: str
    need: str
    available: str


class _Outlook(NamedTuple):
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

    def with_min_length(self) -> _Outlook:
        """Return this outlook for a run of at least `ASSUMED_STEPS` steps, unless its length is known."""
        alone_s = 0.0 if self.is_length_known else ASSUMED_STEPS * self.step_s
        return self._replace(total_s=max(self.total_s, alone_s / 2), remaining_s=max(self.remaining_s, alone_s))


# --- Before a worker joins ----------------------------------------------------------------------------------


def _is_judged(config: RunConfig, hello: Hello) -> bool:
    return config.split_work and hello.measures_link and config.main_worker not in ("", hello.name)


def must_wait(server: ServerState, hello: Hello) -> bool:
    """Return whether a worker has to call `judge` before it may join."""
    if not _is_judged(server.config, hello) or harmless_rate(server) <= SLOWEST_RATE:
        return False
    if (record := server.split_run.links.get(hello.incarnation)) is not None:
        return record.admission in (Admission.WAITING, Admission.DISMISSED)
    # A worker of a previous server may hold the model, and a finished run has no work to give.
    if hello.position.term > 0 or server.phase is ServerPhase.FINISHED:
        return False
    # An early measurement is short and may understate the link, so it can only admit a worker to dense rounds.
    record = LinkRecord(hello.name, hello.vector_checksum, Admission.WAITING)
    return hello.link is None or _predict(server, record, hello.link) != Verdict(may_join=True)


def judge(server: ServerState, incarnation: bytes, measured: LinkSpeed) -> Verdict:
    """Decide whether a worker may join now. It asks again until it may.

    Raises:
        SlowLinkError: If the run has ended without the worker.
    """
    record = server.split_run.links.get(incarnation)
    if record is None or record.admission in (Admission.ADMITTED, Admission.DRAINING):
        return Verdict(may_join=True)  # A restarted server learns of the worker from its next hello.

    # A worker whose link has become much faster gets a new verdict.
    record.asked_s = server.now
    if record.speed is not None and measured.rate >= CHANGE_FACTOR * record.speed.rate:
        record.speed = measured
        record.admission = Admission.WAITING
    elif record.speed is None:
        record.speed = measured

    verdict = _predict(server, record, record.speed) if record.admission is Admission.WAITING else Verdict(False)
    if verdict.may_join:  # The link may have become slower while the worker waited for the run to grow.
        verdict = _predict(server, record, measured)

    if verdict.may_join:
        record.thin_link = verdict.thin_link
        _admit(server, record)
    elif server.phase is ServerPhase.FINISHED:
        raise SlowLinkError(f"the run has ended without worker {record.name}, whose connection is too slow for it")
    elif verdict.obstacle and not record.obstacle:
        _warn(server, record, f"worker {record.name} gets no work, because {verdict.obstacle}")
    return Verdict(verdict.may_join, record.obstacle)


def _predict(server: ServerState, record: LinkRecord, own: LinkSpeed) -> Verdict:
    # An average has to cross the main worker's link too.
    speed = replace(own, upload_rate=min(own.upload_rate, _main_worker_rate(server)))
    sweep_s, final_s = _sweep_s(server, speed), HARMLESS_S * harmless_rate(server) / speed.rate
    # A new worker cannot delay a run in which nobody trains. An outage of the others reverses no verdict, however.
    may_return = server.now < server.members.departures.last_s + server.limits.recovery_timeout_s
    is_first_verdict = server.phase is ServerPhase.RUNNING and not record.obstacle
    is_empty = not server.members.by_peer and server.phase is not ServerPhase.FINISHED
    is_deserted = is_empty and (is_first_verdict or not may_return)
    if max(sweep_s, final_s) <= HARMLESS_S or is_deserted:
        return Verdict(may_join=True)
    if server.phase is not ServerPhase.RUNNING or (outlook := _find_outlook(server, record.name)) is None:
        return Verdict(may_join=False)

    download_s = _count_download_bytes(server, record) / speed.download_rate
    objection = _find_objection(outlook, sweep_s=sweep_s, download_s=download_s, final_s=final_s)

    # Top-k is the alternative if dense rounds would do harm, or if the download would take long.
    if speed.rate == own.rate and TrainingPolicy.for_run(server.config).may_choose_top_k:
        thin_link, catch_up_s = _plan_thin_link(server, record, speed, outlook)
        sparse_s = _sparse_sweep_s(server, speed)
        thin_objection = _find_objection(
            outlook.with_min_length(), sweep_s=sparse_s, download_s=catch_up_s, final_s=sparse_s
        )
        if objection or download_s - catch_up_s > MAX_DOWNLOAD_FRACTION * outlook.remaining_s:
            if thin_objection is None:
                return Verdict(may_join=True, thin_link=thin_link)
            objection = objection and thin_objection
    if objection is None:
        return Verdict(may_join=True)

    link, remedy = f"its connection, {_describe(own)},", LINK_REMEDY if outlook.is_length_known else LENGTH_REMEDY
    if speed.rate < own.rate:
        link, remedy = f"the main worker's connection, at {format_rate(speed.rate)},", SERVER_REMEDY
    available = objection.available if outlook.is_length_known else "the script's length is unknown"
    return Verdict(False, f"it could {objection.harm}: {link} needs {objection.need}, and {available}. {remedy}")


def _find_objection(outlook: _Outlook, *, sweep_s: float, download_s: float, final_s: float) -> _Objection | None:
    """Return why a worker that needs these times for an average, the model and the end would harm the run, or None."""
    if sweep_s > outlook.total_s / MIN_AVERAGES_TO_JOIN:
        return _Objection(
            harm="make the model worse",
            need=f"{format_duration(sweep_s)} for each of at least {MIN_AVERAGES_TO_JOIN} averages of the model",
            available=f"the run would take about {format_duration(outlook.total_s)}",
        )
    if final_s > MAX_SPENT_SAVINGS * outlook.share * (outlook.remaining_s - download_s):
        return _Objection(
            harm="prolong the run",
            need=f"{format_duration(download_s + final_s)} to receive the model and for the final exchange",
            available=f"the run ends in about {format_duration(outlook.remaining_s)}",
        )
    return None


def _plan_thin_link(
    server: ServerState, record: LinkRecord, speed: LinkSpeed, outlook: _Outlook
) -> tuple[ThinLink, float]:
    """Return how a worker on a thin link would get the model, and the seconds that this takes."""
    aggregator = server.handler.aggregator
    assert aggregator is not None
    if aggregator.store.initial is None or record.vector_checksum != aggregator.initial_checksum:
        return ThinLink(), _count_download_bytes(server, record) / speed.download_rate

    # The more the run has learned, the more precision is worth the wait. The top-k replies deliver the rest.
    for dtype in WireDtype.INT4, WireDtype.INT2:
        download_s = payload_size(dtype, aggregator.replica.vector.size) / speed.download_rate
        if 2 * download_s < outlook.done_s:
            return ThinLink(has_initial_model=True, catch_up_dtype=dtype), download_s
    return ThinLink(has_initial_model=True), 0.0


# --- While a worker is a member -----------------------------------------------------------------------------


def review(server: ServerState, member: Member, worker: ScheduledWorker) -> None:
    """Judge a member other than the main worker by its recent rounds, and set `worker.is_excluded`."""
    record = ensure_record(server, member.hello, Admission.ADMITTED)
    record.speed = record.speed or member.hello.link
    stats = member.stats
    if record.admission is Admission.DRAINING:
        if _allows_averages(server, member, min(stats.round_rates, default=SLOWEST_RATE), MIN_AVERAGES_TO_JOIN):
            _admit(server, record)
    elif not server.split_run.scheduler.end.tick:
        # A round may use the two directions in turn, and a busy server slows the main worker's rounds as well.
        expected_rate = min(record.speed.rate / 2 if record.speed else math.inf, _main_worker_rate(server))
        if CHANGE_FACTOR * stats.link_rate < expected_rate:
            _review_slowed_link(server, member, record)
        elif record.thin_link is not None and _has_outgrown_top_k(server, record):
            record.thin_link = None  # Its next update returns the worker to the synchronous rounds.

    # A worker that has missed a round or is catching up would train an outdated model.
    straggler = member.straggler_aggregator
    is_in_rounds = not straggler.is_catching_up if isinstance(straggler, StragglerAggregator) else member.is_ready
    worker.is_excluded = record.admission is Admission.DRAINING or not is_in_rounds


def _review_slowed_link(server: ServerState, member: Member, record: LinkRecord) -> None:
    """If a member's link allows too few averages, switch it to top-k messages, or else give it no more work."""
    rate = member.stats.link_rate
    if _allows_averages(server, member, rate, MIN_AVERAGES_TO_STAY):
        return
    may_switch = member.straggler_aggregator is None and member.hello.measures_link  # Shards could disagree.
    may_use_top_k = may_switch and TrainingPolicy.for_run(server.config).may_choose_top_k
    if may_use_top_k and _allows_averages(server, member, rate, MIN_AVERAGES_TO_JOIN, with_top_k=True):
        record.thin_link = ThinLink()  # The next commit makes the worker a straggler.
        record.speed = LinkSpeed(rate, rate, member.stats.speed.rtt_s)
        return

    record.admission = Admission.DRAINING
    text = (
        f"worker {member.name} gets no more work, because it could make the model worse: its updates arrive at "
        f"{format_rate(rate)}, which allows too few averages. Restart that worker to try again"
    )
    _warn(server, record, text)


def _has_outgrown_top_k(server: ServerState, record: LinkRecord) -> bool:
    """Return whether the run has proved so long that dense rounds are worth the download of the global model."""
    speed, outlook = record.speed, _find_outlook(server, record.name)
    if speed is None or outlook is None or server.layout is None:
        return False
    download_s = payload_size(WireDtype.FLOAT32, server.layout.num_parameters) / speed.download_rate
    has_enough_averages = CHANGE_FACTOR * MIN_AVERAGES_TO_JOIN * _sweep_s(server, speed) < outlook.total_s
    return has_enough_averages and CHANGE_FACTOR * download_s < MAX_DOWNLOAD_FRACTION * outlook.remaining_s


def dismiss_drained(server: ServerState) -> None:
    """Remove the members that get no more work and have nothing left to send, so that no round waits for them."""
    for member in list(server.members.workers()):
        record = server.split_run.links.get(member.incarnation)
        worker = server.split_run.scheduler.workers.get(member.incarnation)
        if record is None or worker is None or record.admission is not Admission.DRAINING:
            continue
        has_drained = not worker.held and not server.count_unsent_micro_batches(member)
        is_still_slow = not _allows_averages(server, member, member.stats.link_rate, MIN_AVERAGES_TO_JOIN)
        if has_drained and is_still_slow and member.hello.measures_link:
            record.admission = Admission.DISMISSED
            # Its next measurement shows what is too slow, even if that is unlike the rate of its rounds.
            record.speed = None
            record.asked_s = server.now
            member.stats.round_rates.clear()
            error = LinkPendingError("its connection is too slow")
            server.emit(CloseStream(member.peer, error=error))
            server.remove(member, LeaveReason.REJECTED, str(error), exits=True)


def _allows_averages(
    server: ServerState, member: Member, rate: float, num_averages: int, *, with_top_k: bool = False
) -> bool:
    """Return whether the run has time for this many averages, in the member's present encoding or `with_top_k`."""
    # The rate of a member's rounds includes the time for their replies.
    is_thin = with_top_k or server.split_run.links[member.incarnation].thin_link is not None
    estimate_s = _sparse_sweep_s if is_thin else _sweep_s
    sweep_s = estimate_s(server, LinkSpeed(rate, math.inf, member.stats.speed.rtt_s))
    if num_averages * sweep_s <= MIN_AVERAGES_TO_STAY * HARMLESS_S:
        return True
    outlook = _find_outlook(server, member.name)
    return outlook is None or num_averages * sweep_s <= (outlook.with_min_length() if is_thin else outlook).total_s


# --- Records ------------------------------------------------------------------------------------------------


def ensure_record(server: ServerState, hello: Hello, admission: Admission) -> LinkRecord:
    """Return the record of a worker process, after creating it with `admission` if necessary."""
    record = server.split_run.links.pop(hello.incarnation, None) or LinkRecord(
        hello.name, hello.vector_checksum, admission
    )
    server.split_run.links[hello.incarnation] = record
    if len(server.split_run.links) > 2 * server.limits.max_workers:  # Every restart of a worker adds a record.
        del server.split_run.links[next(iter(server.split_run.links))]
    return record


def restore_thin_link(server: ServerState, hello: Hello) -> None:
    """Take over the verdict of a previous server, if a worker's last round shows that it has had a thin link."""
    plan = hello.recent_rounds[-1].plan if hello.recent_rounds else None
    config = hello.config or server.config
    # If the user has asked for top-k, every straggler has such rounds.
    was_thin = plan is not None and plan.kind.is_async and plan.top_k > 0 and config.selection is None
    if was_thin and _is_judged(config, hello) and hello.incarnation not in server.split_run.links:
        ensure_record(server, hello, Admission.ADMITTED).thin_link = ThinLink()


def _admit(server: ServerState, record: LinkRecord) -> None:
    if record.obstacle:
        server.log(f"worker {record.name} gets work, because its connection now suits the run")
    record.admission = Admission.ADMITTED
    record.obstacle = ""


def _warn(server: ServerState, record: LinkRecord, text: str) -> None:
    def applies() -> bool:
        member = server.members.names.by_name.get(record.name)
        is_member = member is not None and server.split_run.links.get(member.incarnation) is record
        return record.obstacle == text and (is_member or server.is_waiting_to_join(record))

    record.obstacle = text
    server.warn_while(applies, text, *server.members.workers(), topic=(LinkRecord, record.name))


def _describe(speed: LinkSpeed) -> str:
    direction = "upload" if speed.upload_rate < speed.download_rate else "download"
    return f"with {format_rate(speed.rate)} of {direction}"


# --- Estimates ----------------------------------------------------------------------------------------------


def harmless_rate(server: ServerState) -> float:
    """Return the bytes per second at which the final exchange takes `HARMLESS_S`, or 0 while the model is unknown."""
    if server.layout is None:
        return 0.0
    dtypes = WireDtype.INT8, server.config.wire_dtype or WireDtype.INT8
    num_bytes = max(payload_size(dtype, server.layout.num_parameters) for dtype in dtypes)
    return num_bytes / HARMLESS_S


def _sweep_s(server: ServerState, speed: LinkSpeed) -> float:
    """Return the seconds in which rounds average the whole model once, after the auto-tuner has adapted to a link."""
    assert server.layout is not None
    size = server.layout.num_parameters
    num_rounds = MemoryPolicy.for_model(size, server.limits.sizes).min_sweep_length
    return payload_size(server.config.wire_dtype or WireDtype.INT2, size) / speed.rate + num_rounds * speed.rtt_s


def _sparse_sweep_s(server: ServerState, speed: LinkSpeed) -> float:
    """Return the seconds in which the smallest top-k messages cover the whole model once."""
    assert server.layout is not None
    size = server.layout.num_parameters
    tuner = AutoTuner(replace(server.config, selection=SelectionKind.TOPK), size, server.limits.sizes)
    tuner.use_smallest_encoding()
    reply_top_k = min(tuner.count, TOP_K_REPLY_FACTOR * tuner.top_k)
    reply_bytes = estimate_payload_size(tuner.encoding.wire_dtype, tuner.count, reply_top_k)
    transfer_s = max(tuner.round_bytes / speed.upload_rate, reply_bytes / speed.download_rate) * size / tuner.count
    return transfer_s + MemoryPolicy.for_model(size, server.limits.sizes).min_sweep_length * speed.rtt_s


def _count_download_bytes(server: ServerState, record: LinkRecord) -> int:
    """Return the size of a worker's catch-up. A worker with the initial model lacks only what rounds have changed."""
    aggregator = server.handler.aggregator
    assert aggregator is not None
    assert aggregator.open_round is not None
    replica = aggregator.replica
    plans = replica.history.plans_since(0, replica.position.round)
    count = replica.vector.size
    if plans is not None and record.vector_checksum == aggregator.initial_checksum:
        count = min(count, sum(plan.count for plan in (*plans, aggregator.open_round.plan)))
    return payload_size(WireDtype.FLOAT32, count + replica.buffers.size)


def _main_worker_rate(server: ServerState) -> float:
    main = server.members.names.by_name.get(server.config.main_worker)
    return math.inf if main is None else main.stats.link_rate


def _find_outlook(server: ServerState, name: str) -> _Outlook | None:
    """Return what the named worker would mean to the others, or None if none of them has reported its speed."""
    steps_per_s = [
        1 / max(1e-6, worker.report.compute_s * worker.report.per_step)
        for worker in server.split_run.scheduler.workers.values()
        if worker.name != name and worker.disconnected_s is None
        if worker.num_trained >= worker.report.per_step + MIN_TIMED_MICRO_BATCHES
    ]
    if not steps_per_s:
        return None
    share = max(steps_per_s) / (max(steps_per_s) + sum(steps_per_s))
    done_s = server.run_steps / sum(steps_per_s)
    progress = server.progress(server.now)
    return _Outlook(
        total_s=(1 - share) * done_s / (progress or 1),
        remaining_s=done_s / progress - done_s if progress else done_s,
        share=share,
        is_length_known=bool(progress),
        done_s=done_s,
        step_s=1 / max(steps_per_s),
    )
