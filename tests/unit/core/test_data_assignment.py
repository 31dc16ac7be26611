"""Tests of data assignment: no failure loses a sample, and without failures no sample is trained twice."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from scripted_server import ScriptedServer, incarnation

from loscar_core.data.sample_cursor import DataCursor
from loscar_core.data.sample_dispatcher import DataDispatcher
from loscar_core.data.sample_ranges import (
    UNBOUNDED_RANGE_END,
    DataAssignment,
    merge_ranges,
    sample_indices,
    subtract_ranges,
    total_length,
)
from loscar_core.errors import ConfigError, MalformedMessageError
from loscar_core.protocol.messages import Heartbeat, HeartbeatReply, Leave, LeaveReason
from loscar_proto.convert.fields import CONVERTER, assignment_from_pb

LEASE_S = 15.0


class FakeWorker:
    """A worker whose data loader prefetches batches."""

    def __init__(self, name: str, length: int, batch_size: int, prefetch: int) -> None:
        self.name, self.batch_size, self.prefetch = name.encode(), batch_size, prefetch
        self.cursor = DataCursor(DataAssignment("data", length), batch_size)
        self.cursor.begin_loader_pass(self.batch_size)
        self.loaded: list[list[tuple[int, int]]] = []
        self.pending_report: DataAssignment | None = None  # In flight to the server.
        self.pending_reply: DataAssignment | None = None  # In flight to the worker.

    def load(self) -> bool:
        """Prefetch batches like PyTorch's `DataLoader`. Return False if the worker must wait for an assignment."""
        while len(self.loaded) <= self.prefetch:
            batch = self.cursor.next_batch()
            if batch is None:
                return False
            if batch:
                self.loaded.append(batch)
            elif self.loaded:
                break  # The loaded batches finish this pass.
            else:
                self.cursor.begin_loader_pass(self.batch_size)
        return True


class Simulation:
    """Workers and a dispatcher, with a count of how often each sample was trained."""

    def __init__(self, seed: int, length: int, workers: int) -> None:
        self.rng, self.length = random.Random(seed), length
        self.now, self.trained = 0.0, Counter[int]()
        self.dispatcher, self.saved = DataDispatcher(LEASE_S), DataDispatcher(LEASE_S).export_state()
        self.workers: list[FakeWorker] = []
        self.count = 0
        for _ in range(workers):
            self.join()

    def join(self) -> None:
        self.count += 1
        batch_size, prefetch = self.rng.choice([1, 3, 8]), self.rng.choice([0, 0, 2, 5])
        self.workers.append(FakeWorker(f"m{self.count}", self.length, batch_size, prefetch))

    def train(self, worker: FakeWorker) -> None:
        if worker.load():
            self.trained.update(n for a, b in worker.loaded.pop(0) for n in range(a, b))
            worker.cursor.on_step()

    def deliver_message(self, worker: FakeWorker) -> None:
        """Deliver the worker's message in flight, or create a report if there is none."""
        if worker.pending_reply is not None:
            worker.cursor.on_reply(worker.pending_reply)
            worker.pending_reply = None
        elif worker.pending_report is not None:
            worker.pending_reply, worker.pending_report = (
                self.dispatcher.on_progress_report(worker.name, worker.pending_report, self.now),
                None,
            )
        else:
            worker.pending_report = worker.cursor.make_report()

    def cut(self, worker: FakeWorker) -> None:
        worker.pending_report = worker.pending_reply = None
        worker.cursor.is_refilling = False
        self.dispatcher.on_disconnect(worker.name, self.now)

    def die(self, worker: FakeWorker) -> None:
        self.workers.remove(worker)
        self.rng.choice([self.dispatcher.on_leave, lambda name: self.dispatcher.on_disconnect(name, self.now)])(
            worker.name
        )

    def restart(self, saved: tuple[DataAssignment, ...]) -> None:
        self.dispatcher = DataDispatcher(LEASE_S, saved)
        for worker in self.workers:
            worker.pending_report = worker.pending_reply = None
            worker.cursor.is_refilling = False

    def check(self) -> None:
        """Check that every sample that the dispatcher considers trained was trained."""
        for dataset in self.dispatcher.datasets.values():
            for start, stop in dataset.trained:
                assert all(self.trained[n] for n in range(start, stop)), "a sample was lost"

    def run_steps(self, steps: int, faults: float) -> None:
        for _ in range(steps):
            self.now += 0.1
            worker = self.rng.choice(self.workers)
            self.rng.choice([self.train, self.train, self.deliver_message])(worker)
            if self.rng.random() < faults:
                match self.rng.randrange(6):
                    case 0 if len(self.workers) > 1:
                        self.die(worker)
                    case 1:
                        self.join()
                    case 2:
                        self.cut(worker)
                    case 3:
                        self.saved = self.dispatcher.export_state()
                    case 4:
                        self.restart(self.saved)
                    case 5:
                        worker.cursor.choose_samples_without_server()
        self.check()


@pytest.mark.parametrize("seed", range(12))
def test_random_failures_lose_no_sample(seed: int) -> None:
    run = Simulation(seed, length=[7, 100, 1000][seed % 3], workers=3)
    for _ in range(30):
        run.run_steps(50, faults=0.03)
    run.run_steps(1500, faults=0.0)
    assert set(range(1001)) <= set(run.trained), "training has stalled"


@pytest.mark.parametrize("seed", range(4))
def test_without_failures_each_sample_is_trained_once_per_epoch(seed: int) -> None:
    run = Simulation(seed, length=100, workers=4)
    run.run_steps(3000, faults=0.0)
    assert max(run.trained.values()) == 1
    assert set(range(500)) <= set(run.trained)


@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_server_restart_repeats_only_samples_that_some_worker_does_not_know_as_trained(has_checkpoint: bool) -> None:
    """The new server learns the leases from the workers' reports, with or without a checkpoint."""
    for seed in range(3):
        run = Simulation(seed, length=100_000, workers=4)
        run.run_steps(500, faults=0.0)
        saved = run.dispatcher.export_state()
        run.run_steps(500, faults=0.0)
        reports = [worker.cursor.make_report() for worker in run.workers]
        leased = [leased for lease in run.dispatcher.datasets["data"].leases.values() for leased in lease]
        in_doubt = subtract_ranges(
            merge_ranges([(0, max(run.trained) + 1), *leased]), [(0, min(report.trained[0][1] for report in reports))]
        )
        assert total_length(in_doubt) < run.trained.total() / 4
        run.restart(saved if has_checkpoint else ())
        run.run_steps(3000, faults=0.0)
        assert set(range(in_doubt[-1][1])) <= set(run.trained)
        assert max(run.trained.values()) <= 2
        assert all(in_doubt[0][0] <= n < in_doubt[-1][1] for n, count in run.trained.items() if count > 1)


def test_each_epoch_is_a_different_permutation() -> None:
    first, second = (sample_indices((e * 50, e * 50 + 50), 50, seed=3) for e in (0, 1))
    assert sorted(first) == sorted(second) == list(range(50))
    assert first != second
    assert sample_indices((60, 70), 50, 3) == second[10:20]


def test_only_the_last_batch_of_an_epoch_is_short() -> None:
    cursor = DataCursor(DataAssignment("data", 100), 32)
    cursor.on_reply(DataAssignment("data", 100, leased=((0, 40), (60, 130))))
    cursor.begin_loader_pass(32)
    sizes = []
    while batch := cursor.next_batch():
        sizes.append(sum(b - a for a, b in batch))
    assert sizes == [32, 32, 16]
    assert cursor.next_batch() == []
    cursor.mark_trained(3)
    cursor.begin_loader_pass(32)
    assert cursor.next_batch() is None, "the cursor must wait for more samples of the second epoch"
    assert cursor.epoch == 1


def test_gradient_accumulation_reports_only_batches_that_are_certainly_trained() -> None:
    """Gradients are accumulated over 4 batches, and the loader prefetches 6."""
    worker = FakeWorker("m", 10**6, 1, prefetch=6)
    worker.cursor.on_reply(DataAssignment("data", 10**6, leased=((0, 1000),)))
    for _ in range(10):
        for _ in range(4):
            assert worker.load()
            worker.loaded.pop(0)
        worker.cursor.on_step()
    assert worker.cursor.make_report().trained == ((0, 37),)


def test_cursor_requests_no_more_samples_than_it_needs() -> None:
    """The loader takes one batch before each request and one while the reply is in flight."""
    dispatcher, cursor = DataDispatcher(LEASE_S), DataCursor(DataAssignment("data", 10**6), 4)
    cursor.begin_loader_pass(4)
    cursor.on_reply(dispatcher.on_progress_report(b"w", cursor.make_report(), 0.0))
    for _ in range(6):  # The loader starts by prefetching.
        cursor.next_batch()
    for _ in range(200):
        cursor.next_batch()
        cursor.should_request_samples()
        reply = dispatcher.on_progress_report(b"w", cursor.make_report(), 0.0)
        cursor.next_batch()
        cursor.on_reply(reply)
        cursor.mark_trained(2)
    assert sum(stop - start for start, stop in cursor.make_report().leased) <= 100


def test_merge_and_subtract_ranges() -> None:
    assert merge_ranges([(5, 7), (1, 3), (3, 4), (6, 9)]) == [(1, 4), (5, 9)]
    assert subtract_ranges([(0, 10), (20, 30)], [(2, 4), (8, 22), (29, 40)]) == [(0, 2), (4, 8), (22, 29)]


# --- The server -------------------------------------------------------------------------------------------------


def exchange_assignment(server: ScriptedServer, peer: int, report: DataAssignment) -> DataAssignment:
    server.send(peer, Heartbeat(1, 0, data=(report,)))
    reply = server.last(peer, HeartbeatReply)
    assert reply is not None
    return reply.data[0]


def test_assignment_of_a_lost_worker_is_reassigned() -> None:
    """This happens immediately if the worker left, and after the worker timeout if its connection broke."""
    report = DataAssignment("data", 100, requested=10)
    server = ScriptedServer(limits={"worker_timeout_s": LEASE_S}).start(1, 2, 3)
    assert [exchange_assignment(server, peer, report).leased for peer in (1, 2)] == [((0, 10),), ((10, 20),)]
    server.send(1, Leave(LeaveReason.LEFT))
    assert exchange_assignment(server, 3, report).leased == ((0, 10),)
    server.drop(2)
    assert exchange_assignment(server, 3, DataAssignment("data", 100, leased=((0, 10),), requested=10)).leased == (
        (20, 30),
    )
    server.now += LEASE_S
    assert exchange_assignment(
        server, 3, DataAssignment("data", 100, leased=((0, 10), (20, 30)), requested=20)
    ).leased == (
        (10, 20),
        (30, 40),
    )


def test_worker_that_reconnects_in_time_keeps_its_assignment() -> None:
    server = ScriptedServer(limits={"worker_timeout_s": LEASE_S}).start(1, 2)
    exchange_assignment(server, 1, DataAssignment("data", 100, requested=10))
    server.drop(1)
    server.hello(3, "w1", incarnation=incarnation("w1"))
    assert (
        exchange_assignment(server, 3, DataAssignment("data", 100, trained=((0, 4),), leased=((4, 10),))).leased == ()
    )
    server.now += LEASE_S
    assert exchange_assignment(server, 2, DataAssignment("data", 100, requested=5)).leased == ((10, 15),)
    assert exchange_assignment(server, 3, DataAssignment("data", 100, trained=((0, 10),))).trained == ((0, 10),)


@pytest.mark.parametrize(
    ("other", "text"),
    [
        (DataAssignment("data", 101), "length 101 on this worker, but 100 in the run"),
        (DataAssignment("data", 100, seed=2), "seed 2 on this worker, but 0 in the run"),
        (DataAssignment("data", 100, is_itemized=True), "kind items on this worker, but batches in the run"),
    ],
)
def test_dataset_that_differs_from_the_runs_is_rejected(other: DataAssignment, text: str) -> None:
    server = ScriptedServer().start(1, 2)
    exchange_assignment(server, 1, DataAssignment("data", 100))
    server.send(2, Heartbeat(1, 0, data=(other,)))
    assert isinstance(server.error(2), ConfigError)
    assert text in str(server.error(2))


def test_empty_dataset_and_too_many_ranges_are_rejected() -> None:
    with pytest.raises(MalformedMessageError, match="invalid length 0"):
        DataAssignment("data", 0)
    with pytest.raises(MalformedMessageError, match="4097 ranges"):
        DataAssignment("data", 9, leased=((0, 1),) * 4097)


def test_false_report_near_the_maximum_index_does_not_break_other_workers() -> None:
    for false_index in (UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END // 2 - 1, UNBOUNDED_RANGE_END // 4 - 1):
        dispatcher, cursor = DataDispatcher(LEASE_S), DataCursor(DataAssignment("data", 100), 4)
        for false_report in (
            DataAssignment("data", 100, trained=((0, false_index),)),
            DataAssignment("data", 100, leased=((0, false_index),)),
        ) * 3:
            dispatcher.on_progress_report(b"liar", false_report, 0.0)
            cursor.on_reply(dispatcher.on_progress_report(b"honest", cursor.make_report(), 0.0))
            cursor.begin_loader_pass(4)
            assert cursor.next_batch()
            cursor.mark_trained(1)


def test_fragmenting_reports_keep_the_checkpoint_readable() -> None:
    dispatcher = DataDispatcher(LEASE_S)
    for first in range(0, 200_000, 8000):
        scattered = tuple((number, number + 1) for number in range(first, first + 8000, 2))
        dispatcher.on_progress_report(b"liar", DataAssignment("data", 10**9, trained=scattered), 0.0)
    [saved] = dispatcher.export_state()
    assert assignment_from_pb(CONVERTER.to_pb(saved)) == saved


def test_one_worker_cannot_exhaust_the_datasets_or_block_a_name_after_leaving() -> None:
    dispatcher = DataDispatcher(LEASE_S)
    dispatcher.on_progress_report(b"wrong", DataAssignment("data", 99, requested=8), 0.0)
    for number in range(63):
        dispatcher.on_progress_report(b"wrong", DataAssignment(f"set {number}", 1), 0.0)
    with pytest.raises(ConfigError, match="at most 64 datasets"):
        dispatcher.on_progress_report(b"wrong", DataAssignment("one more", 1), 0.0)
    assert dispatcher.on_progress_report(b"honest", DataAssignment("other", 10, requested=1), 0.0).leased
    dispatcher.on_leave(b"wrong")
    assert dispatcher.on_progress_report(b"honest", DataAssignment("data", 100, requested=1), 0.0).leased == ((0, 1),)


@pytest.mark.parametrize("num_paused", [1, 2])
def test_samples_of_workers_that_leave_after_a_long_pause_are_trained_once(num_paused: int) -> None:
    """The paused workers' leases remain as gaps, while the other workers train hundreds of ranges."""
    dispatcher, trained = DataDispatcher(LEASE_S), Counter[int]()
    cursors = {bytes([number]): DataCursor(DataAssignment("data", 10**7), 4) for number in range(4)}
    paused = list(cursors)[:num_paused]
    for cursor in cursors.values():
        cursor.begin_loader_pass(4)
    for tick in range(700):
        if tick == 600:
            for worker in paused:
                dispatcher.on_leave(worker)
                del cursors[worker]
        for worker, cursor in cursors.items():
            if (worker not in paused or tick < 5) and (batch := cursor.next_batch()):
                cursor.on_step()
                trained.update(number for first, stop in batch for number in range(first, stop))
            cursor.on_reply(dispatcher.on_progress_report(worker, cursor.make_report(), 0.0))
    assert max(trained.values()) == 1
    assert set(range(1000)) <= trained.keys()


def test_overfull_report_keeps_the_lowest_and_the_newest_trained_ranges() -> None:
    scattered = tuple((number, number + 1) for number in range(0, 8192, 2))
    cursor = DataCursor(DataAssignment("data", 10**6), 4)
    cursor.on_reply(DataAssignment("data", 10**6, trained=scattered, leased=((9000, 9004),)))
    cursor.begin_loader_pass(4)
    cursor.next_batch()
    cursor.on_step()
    assert cursor.make_report().trained == (*scattered[:64], *scattered[65:], (9000, 9004))


def test_batch_size_may_change_between_passes() -> None:
    cursor = DataCursor(DataAssignment("data", 100), 4)
    cursor.on_reply(DataAssignment("data", 100, leased=((0, 100),)))
    cursor.begin_loader_pass(4)
    assert cursor.next_batch() == [(0, 4)]
    cursor.mark_trained(1)
    cursor.begin_loader_pass(16)
    assert cursor.next_batch() == [(4, 20)]
