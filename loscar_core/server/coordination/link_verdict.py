"""Collects the measurements from which `choose_participation` decides, and admits or dismisses workers accordingly.

A worker whose link could harm the run measures that link before it joins. Until it is admitted, it downloads nothing
and takes part in no round, so the run goes on as if it did not exist. After that, its rounds measure the link.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import replace
from typing import NamedTuple

from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.compression.sparse import estimate_payload_size
from loscar_core.errors import LinkPendingError, SlowLinkError
from loscar_core.protocol.link_speed import LinkSpeed
from loscar_core.protocol.messages import Hello, LeaveReason
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.autotune import AutoTuner
from loscar_core.server.effects import CloseStream
from loscar_core.server.membership.member import Member
from loscar_core.server.membership.participation import (
    HARMLESS_S,
    MIN_AVERAGES_TO_JOIN,
    Harm,
    LinkRecord,
    Measurements,
    Outlook,
    Participation,
    SweepLatency,
    TransferTimes,
    choose_participation,
    find_harm,
    find_top_k_harm,
)
from loscar_core.server.rounds.straggler_aggregator import TOP_K_REPLY_FACTOR, StragglerAggregator
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.state import ServerPhase, ServerState
from loscar_core.units import format_duration, format_rate

SLOWEST_RATE = 8_000.0
"""Bytes per second, or 64 kbit/s. No link is measured for a model for which even this rate is harmless.

Without split work, it is enough that this rate suits the run.
"""

SERVER_VALUE_S = 15e-9
"""CPU time in which an idle server averages one value of two workers (benchmarks/server/cpu_cost.py)."""

CHANGE_FACTOR = 2.0
"""Two rates count as different if one is this many times the other."""

READMISSION_DELAY_S = 30.0
"""Wait that each further dismissal adds, because a link that allows short bursts looks fast to every probe."""

MAX_QUESTION_GAP_S = 10.0
"""Time by which a waiting worker's next measurement may delay its questions, which share its slow link."""

MIN_TIMED_MICRO_BATCHES = 3
"""Number of micro-batches after its first step from which a loop reports its measured speed."""

MIN_LATENCY_SAMPLES = 4
"""Minimum number of updates before a worker can count as a straggler, since the first may be slow for other reasons."""

LINK_REMEDY = "Use a faster connection, a longer run, or fewer trainable parameters, as with LoRA"
SERVER_REMEDY = "Run the server on the main worker's machine, as `loscar launch` does without --link"
CPU_REMEDY = "Use a longer run, or fewer trainable parameters, as with LoRA"
LENGTH_REMEDY = "It joins once the run has lasted long enough. To decide now, start the run with --steps"


class Verdict(NamedTuple):
    """Whether a worker may join, and otherwise the reason, which is empty while the server cannot tell yet."""

    may_join: bool
    obstacle: str = ""


# --- Before a worker joins ----------------------------------------------------------------------------------


def must_wait(server: ServerState, hello: Hello) -> bool:
    """Return whether a worker has to call `judge` before it may join."""
    if (record := server.links.get(hello.incarnation)) is not None:
        return not record.is_admitted
    config = server.config
    if config.split_work:
        is_judged = config.main_worker not in ("", hello.name)
    else:  # Before the start, only a duration shows how many averages the run has time for.
        is_judged = config.duration_s is not None and _allows_top_k(server)
    if not (is_judged and hello.measures_link) or harmless_rate(server) <= SLOWEST_RATE:
        return False

    # A worker of a previous server may hold the model from which the run continues. A straggler needs a download.
    has_model = hello.position.round > 0 and not server.handler.is_straggler_replica(hello)
    if has_model or (hello.term > 0 and server.replica is None) or server.phase is ServerPhase.FINISHED:
        return False

    # An early measurement is short and may understate the link, so it can only admit a worker to dense rounds.
    rate = 1.0 if config.split_work else SLOWEST_RATE
    early = hello.link if hello.link and hello.term == 0 else LinkSpeed(rate, rate, 0.0)
    measured = _measure_newcomer(server, LinkRecord(hello.name, hello.vector_checksum), early)
    choice = choose_participation(Participation.NONE, replace(measured, is_bottleneck=True))
    return choice is not Participation.SYNCHRONOUS


def ask_for_measurement(server: ServerState, hello: Hello) -> LinkPendingError:
    """Record that a worker waits for admission, and return the error that makes it measure its link."""
    record = ensure_record(server, hello)
    record.participation, record.is_admitted = Participation.NONE, False
    return LinkPendingError(f"worker {hello.name} has to measure its connection")


def judge(server: ServerState, incarnation: bytes, probed: LinkSpeed) -> Verdict:
    """Decide whether a worker may join now. It asks again until it may.

    Raises:
        SlowLinkError: If the run has ended without the worker.
    """
    if server.layout is None:  # The workers have left before the start, so this one may bring the model.
        server.links.clear()
    record = server.links.get(incarnation)
    if record is None or record.is_admitted:
        return Verdict(may_join=True)  # A restarted server learns of the worker from its next hello.

    # Among many noisy probes, one would pass by chance. So a faster one counts only if it is much faster.
    record.asked_s = server.now
    if record.speed is None or probed.rate >= CHANGE_FACTOR * record.speed.rate:
        record.speed = probed
    speed = min(record.speed, probed, key=lambda each: each.rate)
    measured = _measure_newcomer(server, record, speed)
    choice = choose_participation(Participation.NONE, measured)

    if choice is not Participation.NONE and server.now >= record.retry_s:
        record.speed, record.is_admitted = speed, True
        _set_participation(server, record, choice)
    elif server.phase is ServerPhase.FINISHED:
        record.asked_s = None
        raise SlowLinkError(f"the run has ended without worker {record.name}, whose connection is too slow for it")
    elif measured.outlook is not None and not record.obstacle:
        _warn(server, record, f"worker {record.name} gets no work, because {_explain(server, measured, speed)}")
    return Verdict(record.is_admitted, record.obstacle)


def expects_question(server: ServerState, now: float) -> bool:
    """Return whether a waiting worker will soon ask again, and so learn that the run has ended without it."""
    asked_times = (record.asked_s for record in server.links.values() if not record.is_admitted)
    return any(asked_s is not None and now < asked_s + MAX_QUESTION_GAP_S for asked_s in asked_times)


def _measure_newcomer(server: ServerState, record: LinkRecord, speed: LinkSpeed) -> Measurements:
    # A new worker cannot delay a run in which nobody trains. An outage of the others reverses no verdict, however.
    may_return = server.now < server.members.departures.last_s + server.limits.recovery_timeout_s
    is_first_verdict = server.phase is ServerPhase.RUNNING and not record.obstacle
    is_empty = not server.members.by_peer and server.phase is not ServerPhase.FINISHED
    measured = _measure_link(server, record, speed, _count_download_bytes(server, record))
    is_needed = is_empty and (is_first_verdict or not may_return)
    return replace(measured, is_needed=is_needed, has_trained=record.vector_checksum is None)


def _explain(server: ServerState, measured: Measurements, speed: LinkSpeed) -> str:
    """Return the end of a sentence that says why a link does not suit the run, and what the user can do."""
    assert measured.outlook is not None
    times, outlook = measured.top_k or measured.dense, measured.outlook
    harm = find_top_k_harm(measured, is_in_use=False) if measured.top_k else find_harm(times, outlook, is_in_use=False)
    if harm is Harm.WORSE_MODEL:
        effect, available = "make the model worse", f"the run would take about {format_duration(outlook.total_s)}"
        need = f"{format_duration(times.sweep_s)} for each of at least {MIN_AVERAGES_TO_JOIN} averages of the model"
    else:
        effect, available = "prolong the run", f"the run ends in about {format_duration(outlook.remaining_s)}"
        need = f"{format_duration(times.download_s + times.final_s)} to receive the model and for the final exchange"

    direction = "upload" if speed.upload_rate < speed.download_rate else "download"
    link, remedy = f"its connection, with {format_rate(speed.rate)} of {direction},", LINK_REMEDY
    is_cpu_bound = harm is Harm.WORSE_MODEL and _estimate_server_s(server) > outlook.total_s / MIN_AVERAGES_TO_JOIN
    if is_cpu_bound:
        link, remedy = "the server's CPU", CPU_REMEDY
        need = f"{format_duration(_estimate_server_s(server))} for each of at least {MIN_AVERAGES_TO_JOIN} averages"
    if not outlook.is_length_known:
        available, remedy = "the script's length is unknown", LENGTH_REMEDY
    if (main_rate := _main_worker_rate(server)) < speed.rate and not is_cpu_bound:
        link, remedy = f"the main worker's connection, at {format_rate(main_rate)},", SERVER_REMEDY
    return f"it could {effect}: {link} needs {need}, and {available}. {remedy}"


# --- While a worker is a member -----------------------------------------------------------------------------


def review(server: ServerState, sync: SyncAggregator, member: Member) -> Participation:
    """Choose and record how a member takes part, judged by its recent rounds. The caller moves it."""
    record, stats = ensure_record(server, member.hello), member.stats
    if server.ending.stop_reason is not None or server.split_run.scheduler.end.tick:
        return record.participation

    # The rounds bound the link's rate from both sides. The upper bound can end a place, and the lower bound earn one.
    straggler = member.straggler_aggregator
    lacks_model = isinstance(straggler, StragglerAggregator) and straggler.uses_top_k
    download_bytes = lacks_model * _count_download_bytes(server, record)

    def measure_at(rate: float) -> Measurements:
        # The rate of a member's rounds includes the time for their replies.
        speed = LinkSpeed(rate, TOP_K_REPLY_FACTOR * rate, stats.speed.rtt_s)
        return _measure_link(server, record, speed, download_bytes)

    at_least = measure_at(stats.min_link_rate)
    measured = measure_at(stats.link_rate)
    if record.participation is Participation.NONE:
        measured = at_least
    elif record.participation is Participation.ASYNCHRONOUS_TOP_K:
        measured = replace(measured, dense=at_least.dense)

    measured = replace(
        measured,
        top_k=measured.top_k and measured.top_k._replace(download_s=0.0),  # Its rounds continue from its own replica.
        latency=_measure_latency(server, sync, member),
        has_fallen_behind=stats.has_fallen_behind,
        is_needed=straggler is None and not any(peer.is_ready for peer in _find_peers(server, member.name)),
    )
    choice = choose_participation(record.participation, measured)

    if choice is not Participation.NONE:
        _set_participation(server, record, choice)
    elif record.participation is not Participation.NONE:
        record.participation = choice
        text = (
            f"worker {member.name} gets no more work, because it could make the model worse: its updates arrive at "
            f"{format_rate(stats.link_rate)}, which allows too few averages. It returns if its connection recovers"
        )
        _warn(server, record, text)
    return choice


def _measure_latency(server: ServerState, sync: SyncAggregator, member: Member) -> SweepLatency | None:
    """Return how long the synchronous rounds would wait for a member, or None if it has had too few rounds."""
    if member.replication.num_overtaken and member.straggler_aggregator is None:
        return SweepLatency(math.inf)  # Its link cannot carry a snapshot in addition to the rounds.

    # Members that missed the last round count too, since a very slow link may deliver nothing in time.
    candidates = {*server.members.active(), *sync.late_members}
    members = [each for each in _find_peers(server, "") if each in candidates and each.stats.num_latency_samples]
    peers = [each for each in members if each is not member]
    latency_s = _estimate_round_latency_s(sync, member)
    if latency_s is None or not peers:
        return None

    unlimited = [each for each in peers if member.hello.is_bandwidth_limited and not each.hello.is_bandwidth_limited]
    num_rounds = sync.replica.vector.size / sync.planner.tuner.count
    return SweepLatency(
        own_s=num_rounds * latency_s,
        median_s=num_rounds * statistics.median_low(each.stats.recent_latency_s for each in unlimited or members),
        free_s=sync.planner.tuner.min_sweep_s,
        step_s=_fastest_step_s(server),
        is_limited=bool(unlimited),
        has_enough_peers=len(peers) >= server.limits.min_sync_workers,
    )


def _estimate_round_latency_s(sync: SyncAggregator, member: Member) -> float | None:
    if isinstance(member.straggler_aggregator, StragglerAggregator):
        return member.straggler_aggregator.estimate_sync_latency_s()
    stats = member.stats
    latency_s, num_samples = stats.recent_latency_s, stats.rounds_contributed
    if sync.memory_policy.spills_to_disk and member not in sync.late_members:
        # A wrong demotion costs a replica and a full snapshot, so a brief slowdown must not cause one.
        latency_s, num_samples = min(latency_s, stats.latency_s), min(num_samples, stats.num_latency_samples)
    return latency_s if num_samples >= MIN_LATENCY_SAMPLES or member.is_slowed_by_its_limit else None


def dismiss_drained(server: ServerState) -> None:
    """Remove the members that get no more work and have nothing left to send, so that no round waits for them."""
    for member in list(server.members.workers()):
        if participation_of(server, member) is not Participation.NONE or not member.hello.measures_link:
            continue
        record, worker = server.links[member.incarnation], server.split_run.scheduler.workers.get(member.incarnation)
        if not (worker and worker.held) and not server.count_unsent_micro_batches(member):
            record.speed = None  # Its next probe shows what is too slow, even if that is unlike the rate of its rounds.
            record.asked_s = server.now
            record.retry_s = server.now + READMISSION_DELAY_S * record.num_dismissals
            record.num_dismissals += 1
            member.stats.round_rates.clear()
            server.emit(CloseStream(member.peer, error=ask_for_measurement(server, member.hello)))
            server.remove(member, LeaveReason.REJECTED, "its connection is too slow", exits=True)


# --- Records ------------------------------------------------------------------------------------------------


def ensure_record(server: ServerState, hello: Hello) -> LinkRecord:
    """Return the record of a worker process. A new record admits the worker to the synchronous rounds."""
    checksum = None if hello.term else hello.vector_checksum
    record = server.links.pop(hello.incarnation, None) or LinkRecord(hello.name, checksum)
    server.links[hello.incarnation] = record
    if len(server.links) > 2 * server.limits.max_workers:  # Every restart of a worker adds a record.
        del server.links[next(iter(server.links))]
    return record


def participation_of(server: ServerState, member: Member) -> Participation:
    """Return the latest choice for a member. Unlike `ensure_record`, this admits nobody."""
    record = server.links.get(member.incarnation)
    return Participation.SYNCHRONOUS if record is None else record.participation


def _set_participation(server: ServerState, record: LinkRecord, participation: Participation) -> None:
    if record.obstacle:
        server.log(f"worker {record.name} gets work, because its connection now suits the run")
    record.participation, record.obstacle = participation, ""


def _warn(server: ServerState, record: LinkRecord, text: str) -> None:
    def applies() -> bool:
        member = server.members.names.by_name.get(record.name)
        is_member = member is not None and server.links.get(member.incarnation) is record
        return record.obstacle == text and (is_member or server.is_waiting_to_join(record))

    record.obstacle = text
    server.warn_while(applies, text, *server.members.workers(), topic=(LinkRecord, record.name))


# --- Estimates ----------------------------------------------------------------------------------------------


def harmless_rate(server: ServerState) -> float:
    """Return the bytes per second at which the final exchange takes `HARMLESS_S`, or 0 while the model is unknown."""
    if server.layout is None:
        return 0.0
    dtypes = WireDtype.INT8, server.config.wire_dtype or WireDtype.INT8
    num_bytes = max(payload_size(dtype, server.layout.num_parameters) for dtype in dtypes)
    return num_bytes / HARMLESS_S


def _estimate_server_s(server: ServerState) -> float:
    """Return the seconds that the server needs at least for one average of the model."""
    assert server.layout is not None
    return SERVER_VALUE_S * server.layout.num_parameters


def _measure_link(server: ServerState, record: LinkRecord, own: LinkSpeed, download_bytes: int) -> Measurements:
    """Return what a link's speed means for the run, if the worker lacks `download_bytes` of the global model."""
    assert server.layout is not None
    size, main_rate = server.layout.num_parameters, _main_worker_rate(server)
    outlook = _find_outlook(server, record.name)

    # An average has to cross the main worker's link too.
    speed = replace(own, upload_rate=min(own.upload_rate, main_rate))
    round_trips_s = MemoryPolicy.for_model(size, server.limits.sizes).min_sweep_length * speed.rtt_s
    server_s = _estimate_server_s(server)  # The server averages one bucket while the next is in flight.
    dense = TransferTimes(
        sweep_s=max(server_s, payload_size(server.config.wire_dtype or WireDtype.INT2, size) / speed.rate)
        + round_trips_s,
        download_s=download_bytes / speed.download_rate,
        final_s=HARMLESS_S * harmless_rate(server) / speed.rate,
    )

    # A busy server slows all rounds, so a member's rounds blame its link only if they are much slower than the others'.
    peer_rates = [peer.stats.link_rate for peer in _find_peers(server, record.name) if peer.is_ready]
    peer_rate = main_rate if server.config.main_worker else max(peer_rates, default=0.0)
    member = server.members.names.by_name.get(record.name)
    if member is None or record.participation is Participation.NONE:
        is_bottleneck = own.rate <= peer_rate
    else:
        is_bottleneck = CHANGE_FACTOR * member.stats.link_rate < peer_rate

    splits_work = server.config.split_work
    measured = Measurements(
        dense=dense, top_k=None, outlook=outlook, is_bottleneck=is_bottleneck, may_exclude=splits_work
    )

    # A split run gains nothing if top-k messages have to pass the main worker's link.
    if not _allows_top_k(server) or (splits_work and main_rate < own.rate):
        return measured
    sweep_s = max(server_s, _estimate_top_k_transfer_s(server, size, speed)) + round_trips_s
    download_s = dense.download_s
    if can_start_from_initial_model(server, record):
        dtype = choose_catch_up_dtype(server, record.name, speed)
        download_s = 0.0 if dtype is None else payload_size(dtype, size) / speed.download_rate
    return replace(measured, top_k=TransferTimes(sweep_s, download_s, final_s=sweep_s))


def can_start_from_initial_model(server: ServerState, record: LinkRecord) -> bool:
    """Return whether a worker's own rounds can begin from its copy of the run's initial model, without a snapshot."""
    sync = server.handler.aggregator
    return sync is not None and sync.store.initial is not None and record.vector_checksum == sync.initial_checksum


def choose_catch_up_dtype(server: ServerState, name: str, speed: LinkSpeed | None) -> WireDtype | None:
    """Return the dtype in which such a worker first receives what the run has learned; None if that is too little."""
    assert server.layout is not None
    size, outlook = server.layout.num_parameters, _find_outlook(server, name)
    # The more the run has learned, the more precision is worth the wait. The top-k replies deliver the rest.
    max_bytes = speed.download_rate * outlook.done_s / 2 if outlook and speed else 0.0
    return next((dtype for dtype in (WireDtype.INT4, WireDtype.INT2) if payload_size(dtype, size) < max_bytes), None)


def estimate_download_s(server: ServerState, member: Member) -> float:
    """Return the seconds that a straggler needs for the global model, judged by its probe or else by its rounds."""
    record = ensure_record(server, member.hello)
    rate = member.stats.min_link_rate
    if record.speed is not None and record.speed.rate <= CHANGE_FACTOR * member.stats.link_rate:  # It is still valid.
        rate = record.speed.download_rate
    assert server.replica is not None
    return payload_size(WireDtype.FLOAT32, server.replica.vector.size + server.replica.buffers.size) / rate


def _allows_top_k(server: ServerState) -> bool:
    """Return whether a worker can have rounds of its own with top-k messages. Shards could disagree about that."""
    policy = TrainingPolicy.for_run(server.config)
    return policy.may_choose_top_k and policy.reason_without_stragglers is None and server.config.shard.count == 1


def _estimate_top_k_transfer_s(server: ServerState, size: int, speed: LinkSpeed) -> float:
    """Return the seconds in which a link carries the smallest top-k messages for a model of `size` parameters."""
    tuner = AutoTuner(replace(server.config, selection=SelectionKind.TOPK), size, server.limits.sizes)
    tuner.use_smallest_encoding()
    reply_top_k = min(tuner.count, TOP_K_REPLY_FACTOR * tuner.top_k)
    reply_bytes = estimate_payload_size(tuner.encoding.wire_dtype, tuner.count, reply_top_k)
    return max(tuner.round_bytes / speed.upload_rate, reply_bytes / speed.download_rate) * size / tuner.count


def _count_download_bytes(server: ServerState, record: LinkRecord) -> int:
    """Return the size of a worker's catch-up. A worker with the initial model lacks only what rounds have changed."""
    sync = server.handler.aggregator
    if sync is None or sync.open_round is None:
        return 0  # The run's clock is not running.
    replica = sync.replica
    plans = replica.history.plans_since(0, replica.position.round)
    count = replica.vector.size
    if plans is not None and sync.initial_checksum is not None and record.vector_checksum == sync.initial_checksum:
        count = min(count, sum(plan.count for plan in (*plans, sync.open_round.plan)))
    return payload_size(WireDtype.FLOAT32, count + replica.buffers.size)


def _find_peers(server: ServerState, name: str) -> list[Member]:
    """Return the members that belong in the synchronous rounds, except for the named one."""
    others = (member for member in server.members.workers() if member.name != name)
    return [each for each in others if participation_of(server, each) is Participation.SYNCHRONOUS]


def _main_worker_rate(server: ServerState) -> float:
    main = server.members.names.by_name.get(server.config.main_worker)
    return math.inf if main is None else main.stats.link_rate


def _fastest_step_s(server: ServerState) -> float:
    return min(filter(None, (member.stats.speed.step_s for member in server.members.active())), default=0.0)


def _find_outlook(server: ServerState, name: str) -> Outlook | None:
    """Return what the named worker would mean to the others, or None if the server cannot or need not judge links."""
    is_paused = server.phase is not ServerPhase.RUNNING and (server.config.split_work or server.has_committed_model)
    if is_paused or harmless_rate(server) <= SLOWEST_RATE:
        return None
    progress = server.progress(server.now)

    # Workers without split work do not shorten the run. Options that rule out top-k keep all of them in it.
    if not server.config.split_work:
        done_s = max(0.0, server.handler.elapsed_s(server.now))
        known_s = done_s / progress if progress and done_s else server.config.duration_s
        total_s = known_s or done_s
        outlook = Outlook(total_s, total_s - done_s, 0.5, known_s is not None, done_s, _fastest_step_s(server))
        return outlook.with_min_length() if _allows_top_k(server) else None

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
    return Outlook(
        total_s=(1 - share) * done_s / (progress or 1),
        remaining_s=done_s / progress - done_s if progress else done_s,
        share=share,
        is_length_known=bool(progress),
        done_s=done_s,
        step_s=1 / max(steps_per_s),
    )
