"""Shares of a data set: whatever dies, no sample is lost, and without a failure none comes twice."""

from __future__ import annotations

import contextlib
import random
from collections import Counter

import pytest
from scripted_server import Desk, incarnation

from loscar_core.data.cursor import DataCursor
from loscar_core.data.dispatcher import DataDispatcher
from loscar_core.data.ranges import UNBOUNDED_STOP, DataAssignment, merge_ranges, sample_indices, subtract_ranges
from loscar_core.errors import ConfigError, MalformedMessageError
from loscar_core.protocol.messages import Heartbeat, HeartbeatReply, Leave, Reason
from loscar_proto.convert.fields import assignment_from_pb, assignment_to_pb

LEASE_S = 15.0


class Machine:
    """A worker whose loader reads some batches ahead."""

    def __init__(self, name: str, length: int, size: int, ahead: int) -> None:
        self.name, self.ahead = name.encode(), ahead
        self.share = DataCursor(DataAssignment("data", length), size)
        self.share.begin_pass()
        self.loaded: list[list[tuple[int, int]]] = []
        self.said: DataAssignment | None = None  # on its way to the server
        self.told: DataAssignment | None = None  # on its way back

    def load(self) -> bool:
        """As torch's loader, which reads on before it hands out a batch; False while that has to wait."""
        while len(self.loaded) <= self.ahead:
            batch = self.share.next_batch()
            if batch is None:
                return False
            if batch:
                self.loaded.append(batch)
            elif self.loaded:
                break  # the rest of the pass
            else:
                self.share.begin_pass()
        return True


class Run:
    """Machines, a server, and what really was trained."""

    def __init__(self, seed: int, length: int, machines: int) -> None:
        self.chance, self.length = random.Random(seed), length
        self.now, self.trained = 0.0, Counter[int]()
        self.book, self.saved = DataDispatcher(LEASE_S), DataDispatcher(LEASE_S).export_state()
        self.machines: list[Machine] = []
        self.count = 0
        for _ in range(machines):
            self.join()

    def join(self) -> None:
        self.count += 1
        size, ahead = self.chance.choice([1, 3, 8]), self.chance.choice([0, 0, 2, 5])
        self.machines.append(Machine(f"m{self.count}", self.length, size, ahead))

    def train(self, machine: Machine) -> None:
        if machine.load():
            self.trained.update(n for a, b in machine.loaded.pop(0) for n in range(a, b))
            machine.share.on_step()

    def talk(self, machine: Machine) -> None:
        """One message goes one way."""
        if machine.told is not None:
            machine.share.on_reply(machine.told)
            machine.told = None
        elif machine.said is not None:
            machine.told, machine.said = self.book.on_report(machine.name, machine.said, self.now), None
        else:
            machine.said = machine.share.make_report()

    def cut(self, machine: Machine) -> None:
        machine.said = machine.told = None
        machine.share.on_reply_lost()
        self.book.on_disconnect(machine.name, self.now)

    def die(self, machine: Machine) -> None:
        self.machines.remove(machine)
        self.chance.choice([self.book.on_leave, lambda name: self.book.on_disconnect(name, self.now)])(machine.name)

    def restart(self, saved: tuple[DataAssignment, ...]) -> None:
        self.book = DataDispatcher(LEASE_S, saved)
        for machine in self.machines:
            machine.said = machine.told = None
            machine.share.on_reply_lost()

    def check(self) -> None:
        """What the book does not have any more was trained."""
        for each in self.book.datasets.values():
            left = each.untrained_ranges()
            assert left[-1][1] == UNBOUNDED_STOP
            for start, stop in subtract_ranges([(0, left[-1][0])], left):
                assert all(self.trained[n] for n in range(start, stop)), "lost"

    def go_on(self, steps: int, faults: float) -> None:
        for _ in range(steps):
            self.now += 0.1
            machine = self.chance.choice(self.machines)
            self.chance.choice([self.train, self.train, self.talk])(machine)
            if self.chance.random() < faults:
                match self.chance.randrange(6):
                    case 0 if len(self.machines) > 1:
                        self.die(machine)
                    case 1:
                        self.join()
                    case 2:
                        self.cut(machine)
                    case 3:
                        self.saved = self.book.export_state()
                    case 4:
                        self.restart(self.saved)
                    case 5:
                        machine.share.assign_offline()
        self.check()


@pytest.mark.parametrize("seed", range(12))
def test_nothing_is_lost_whatever_fails(seed: int) -> None:
    run = Run(seed, length=[7, 100, 1000][seed % 3], machines=3)
    for _ in range(30):
        run.go_on(50, faults=0.03)
    run.go_on(1500, faults=0.0)
    assert run.book.datasets["data"].untrained_ranges()[0][0] > 1000, "it goes on"


@pytest.mark.parametrize("seed", range(4))
def test_without_a_fault_each_sample_is_trained_once_an_epoch(seed: int) -> None:
    run = Run(seed, length=100, machines=4)
    run.go_on(3000, faults=0.0)
    assert max(run.trained.values()) == 1
    assert set(range(500)) <= set(run.trained)


@pytest.mark.parametrize("remembers", [True, False])
def test_after_a_servers_restart_no_sample_that_a_worker_has_comes_twice(remembers: bool) -> None:
    """The next one hears of it when each worker is back, from its last checkpoint or without a disk."""
    for seed in range(3):
        run = Run(seed, length=100_000, machines=4)
        run.go_on(500, faults=0.0)
        saved = run.book.export_state()
        run.go_on(500, faults=0.0)
        run.restart(saved if remembers else ())
        run.go_on(3000, faults=0.0)
        assert max(run.trained.values()) == 1


def test_an_epoch_is_a_permutation_and_each_has_its_own() -> None:
    first, second = (sample_indices((e * 50, e * 50 + 50), 50, seed=3) for e in (0, 1))
    assert sorted(first) == sorted(second) == list(range(50))
    assert first != second
    assert sample_indices((60, 70), 50, 3) == second[10:20]


def test_only_an_epochs_last_batch_is_short() -> None:
    share = DataCursor(DataAssignment("data", 100), 32)
    share.on_reply(DataAssignment("data", 100, assigned=((0, 40), (60, 130))))
    share.begin_pass()
    sizes = []
    while batch := share.next_batch():
        sizes.append(sum(b - a for a, b in batch))
    assert sizes == [32, 32, 16]
    assert share.next_batch() == []
    share.mark_trained(3)
    share.begin_pass()
    assert share.next_batch() is None, "it waits for more of the second epoch"
    assert share.epoch == 1


def test_steps_with_several_batches_confirm_all_but_the_first_ones() -> None:
    """Gradients are accumulated over 4 batches, and a loader reads 6 ahead."""
    machine = Machine("m", 10**6, 1, ahead=6)
    machine.share.on_reply(DataAssignment("data", 10**6, assigned=((0, 1000),)))
    for _ in range(10):
        for _ in range(4):
            assert machine.load()
            machine.loaded.pop(0)
        machine.share.on_step()
    assert machine.share.make_report().trained == ((0, 37),)


def test_a_worker_asks_for_no_more_than_it_needs() -> None:
    """Its loader takes a batch before it asks, and one while the answer is on its way."""
    book, share = DataDispatcher(LEASE_S), DataCursor(DataAssignment("data", 10**6), 4)
    share.begin_pass()
    share.on_reply(book.on_report(b"w", share.make_report(), 0.0))
    for _ in range(6):  # it reads ahead at first
        share.next_batch()
    for _ in range(200):
        share.next_batch()
        share.should_request_more()
        answer = book.on_report(b"w", share.make_report(), 0.0)
        share.next_batch()
        share.on_reply(answer)
        share.mark_trained(2)
    assert sum(stop - start for start, stop in share.make_report().assigned) <= 100


def test_ranges() -> None:
    assert merge_ranges([(5, 7), (1, 3), (3, 4), (6, 9)]) == [(1, 4), (5, 9)]
    assert subtract_ranges([(0, 10), (20, 30)], [(2, 4), (8, 22), (29, 40)]) == [(0, 2), (4, 8), (22, 29)]


# --- the server -------------------------------------------------------------------------------------------------


def beat(desk: Desk, peer: int, told: DataAssignment) -> DataAssignment:
    desk.send(peer, Heartbeat(1, 0, data=(told,)))
    reply = desk.last(peer, HeartbeatReply)
    assert reply is not None
    return reply.data[0]


def test_a_lost_workers_share_goes_to_the_next_one() -> None:
    """At once if it said goodbye; if its connection broke, once it does not come back for as long as a lease."""
    told = DataAssignment("data", 100, requested=10)
    desk = Desk(limits={"worker_timeout_s": LEASE_S}).start(1, 2, 3)
    assert [beat(desk, peer, told).assigned for peer in (1, 2)] == [((0, 10),), ((10, 20),)]
    desk.send(1, Leave(Reason.LEFT))
    assert beat(desk, 3, told).assigned == ((0, 10),)
    desk.drop(2)
    assert beat(desk, 3, DataAssignment("data", 100, assigned=((0, 10),), requested=10)).assigned == ((20, 30),)
    desk.now += LEASE_S
    assert beat(desk, 3, DataAssignment("data", 100, assigned=((0, 10), (20, 30)), requested=20)).assigned == (
        (10, 20),
        (30, 40),
    )


def test_who_comes_back_in_time_goes_on_with_what_it_holds() -> None:
    desk = Desk(limits={"worker_timeout_s": LEASE_S}).start(1, 2)
    beat(desk, 1, DataAssignment("data", 100, requested=10))
    desk.drop(1)
    desk.hello(3, "w1", incarnation=incarnation("w1"))
    assert beat(desk, 3, DataAssignment("data", 100, trained=((0, 4),), assigned=((4, 10),))).assigned == ()
    desk.now += LEASE_S
    assert beat(desk, 2, DataAssignment("data", 100, requested=5)).assigned == ((10, 15),)
    assert beat(desk, 3, DataAssignment("data", 100, trained=((0, 10),))).low_watermark == 10


@pytest.mark.parametrize(
    ("other", "text"),
    [
        (DataAssignment("data", 101), "length 101 on this worker, but 100 in the run"),
        (DataAssignment("data", 100, seed=1), "seed 1 on this worker, but 0 in the run"),
        (DataAssignment("data", 100, is_itemized=True), "kind items on this worker, but batches in the run"),
    ],
)
def test_all_workers_have_the_same_data(other: DataAssignment, text: str) -> None:
    desk = Desk().start(1, 2)
    beat(desk, 1, DataAssignment("data", 100))
    desk.send(2, Heartbeat(1, 0, data=(other,)))
    assert isinstance(desk.error(2), ConfigError)
    assert text in str(desk.error(2))


def test_numbers_without_an_end_are_refused() -> None:
    for told in (
        DataAssignment("data", 0),
        DataAssignment("data", 9, low_watermark=UNBOUNDED_STOP),
        DataAssignment("data", 9, assigned=((5, UNBOUNDED_STOP),)),
    ):
        with pytest.raises(MalformedMessageError):
            DataDispatcher(LEASE_S).on_report(b"w", told, 0.0)


def test_false_report_near_the_end_of_the_numbers_does_not_break_other_workers() -> None:
    for claim in (UNBOUNDED_STOP - 1, UNBOUNDED_STOP // 2 - 1, UNBOUNDED_STOP // 4 - 1):
        book, share = DataDispatcher(LEASE_S), DataCursor(DataAssignment("data", 100), 4)
        share.begin_pass(across_epochs=True)
        for false in (
            DataAssignment("data", 100, low_watermark=claim),
            DataAssignment("data", 100, assigned=((0, claim),)),
        ) * 3:
            with contextlib.suppress(MalformedMessageError):
                book.on_report(b"liar", false, 0.0)
            share.on_reply(book.on_report(b"honest", share.make_report(), 0.0))
            assert share.next_batch()
            share.mark_trained(1)


def test_fragmenting_reports_keep_the_checkpoint_readable() -> None:
    book = DataDispatcher(LEASE_S)
    for first in range(0, 200_000, 8000):
        scattered = tuple((number, number + 1) for number in range(first, first + 8000, 2))
        book.on_report(b"liar", DataAssignment("data", 10**9, trained=scattered), 0.0)
    [saved] = book.export_state()
    assert assignment_from_pb(assignment_to_pb(saved)) == saved


def test_one_worker_cannot_use_up_the_data_sets_or_block_a_name_after_leaving() -> None:
    book = DataDispatcher(LEASE_S)
    book.on_report(b"wrong", DataAssignment("data", 99, requested=8), 0.0)
    for number in range(63):
        book.on_report(b"wrong", DataAssignment(f"set {number}", 1), 0.0)
    with pytest.raises(ConfigError, match="at most 64 datasets"):
        book.on_report(b"wrong", DataAssignment("one more", 1), 0.0)
    assert book.on_report(b"honest", DataAssignment("other", 10, requested=1), 0.0).assigned
    book.on_leave(b"wrong")
    assert book.on_report(b"honest", DataAssignment("data", 100, requested=1), 0.0).assigned == ((0, 1),)


@pytest.mark.parametrize("num_paused", [1, 2])
def test_samples_of_workers_that_leave_after_a_long_pause_are_trained_once(num_paused: int) -> None:
    """The pause holds the low watermark back, so the other workers collect hundreds of trained ranges."""
    book, trained = DataDispatcher(LEASE_S), Counter[int]()
    shares = {bytes([number]): DataCursor(DataAssignment("data", 10**7), 4) for number in range(4)}
    paused = list(shares)[:num_paused]
    for share in shares.values():
        share.begin_pass()
    for tick in range(700):
        if tick == 600:
            for worker in paused:
                book.on_leave(worker)
                del shares[worker]
        for worker, share in shares.items():
            if (worker not in paused or tick < 5) and (batch := share.next_batch()):
                share.on_step()
                trained.update(number for first, stop in batch for number in range(first, stop))
            share.on_reply(book.on_report(worker, share.make_report(), 0.0))
    assert max(trained.values()) == 1
    assert set(range(1000)) <= trained.keys()


def test_batch_size_may_change_between_passes() -> None:
    share = DataCursor(DataAssignment("data", 100), 4)
    share.on_reply(DataAssignment("data", 100, assigned=((0, 100),)))
    share.begin_pass()
    assert share.next_batch() == [(0, 4)]
    share.mark_trained(1)
    share.begin_pass(batch_size=16)
    assert share.next_batch() == [(4, 20)]
