"""Shares of a data set: whatever dies, no sample is lost, and without a failure none comes twice."""

from __future__ import annotations

import contextlib
import random
from collections import Counter

import pytest
from scripted_server import Desk, incarnation

from loscar_core.data.cursor import Share
from loscar_core.data.dispatcher import ShareBook
from loscar_core.data.ranges import ENDLESS, DataShare, joined, samples, without
from loscar_core.errors import ConfigError, MalformedError
from loscar_core.protocol.messages import Heartbeat, HeartbeatReply, Leave, Reason
from loscar_proto.convert.fields import share_from_pb, share_to_pb

LEASE_S = 15.0


class Machine:
    """A worker whose loader reads some batches ahead."""

    def __init__(self, name: str, length: int, size: int, ahead: int) -> None:
        self.name, self.ahead = name.encode(), ahead
        self.share = Share(DataShare("data", length), size)
        self.share.begin()
        self.loaded: list[list[tuple[int, int]]] = []
        self.said: DataShare | None = None  # on its way to the server
        self.told: DataShare | None = None  # on its way back

    def load(self) -> bool:
        """As torch's loader, which reads on before it hands out a batch; False while that has to wait."""
        while len(self.loaded) <= self.ahead:
            batch = self.share.take()
            if batch is None:
                return False
            if batch:
                self.loaded.append(batch)
            elif self.loaded:
                break  # the rest of the pass
            else:
                self.share.begin()
        return True


class Run:
    """Machines, a server, and what really was trained."""

    def __init__(self, seed: int, length: int, machines: int) -> None:
        self.chance, self.length = random.Random(seed), length
        self.now, self.trained = 0.0, Counter[int]()
        self.book, self.saved = ShareBook(LEASE_S), ShareBook(LEASE_S).saved()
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
            machine.share.stepped()

    def talk(self, machine: Machine) -> None:
        """One message goes one way."""
        if machine.told is not None:
            machine.share.hear(machine.told)
            machine.told = None
        elif machine.said is not None:
            machine.told, machine.said = self.book.exchange(machine.name, machine.said, self.now), None
        else:
            machine.said = machine.share.report()

    def cut(self, machine: Machine) -> None:
        machine.said = machine.told = None
        machine.share.lost()
        self.book.cut_off(machine.name, self.now)

    def die(self, machine: Machine) -> None:
        self.machines.remove(machine)
        self.chance.choice([self.book.leave, lambda name: self.book.cut_off(name, self.now)])(machine.name)

    def restart(self, saved: tuple[DataShare, ...]) -> None:
        self.book = ShareBook(LEASE_S, saved)
        for machine in self.machines:
            machine.said = machine.told = None
            machine.share.lost()

    def check(self) -> None:
        """What the book does not have any more was trained."""
        for each in self.book.sets.values():
            left = each.left()
            assert left[-1][1] == ENDLESS
            for start, stop in without([(0, left[-1][0])], left):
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
                        self.saved = self.book.saved()
                    case 4:
                        self.restart(self.saved)
                    case 5:
                        machine.share.choose()
        self.check()


@pytest.mark.parametrize("seed", range(12))
def test_nothing_is_lost_whatever_fails(seed: int) -> None:
    run = Run(seed, length=[7, 100, 1000][seed % 3], machines=3)
    for _ in range(30):
        run.go_on(50, faults=0.03)
    run.go_on(1500, faults=0.0)
    assert run.book.sets["data"].left()[0][0] > 1000, "it goes on"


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
        saved = run.book.saved()
        run.go_on(500, faults=0.0)
        run.restart(saved if remembers else ())
        run.go_on(3000, faults=0.0)
        assert max(run.trained.values()) == 1


def test_an_epoch_is_a_permutation_and_each_has_its_own() -> None:
    first, second = (samples((e * 50, e * 50 + 50), 50, seed=3) for e in (0, 1))
    assert sorted(first) == sorted(second) == list(range(50))
    assert first != second
    assert samples((60, 70), 50, 3) == second[10:20]


def test_only_an_epochs_last_batch_is_short() -> None:
    share = Share(DataShare("data", 100), 32)
    share.hear(DataShare("data", 100, held=((0, 40), (60, 130))))
    share.begin()
    sizes = []
    while batch := share.take():
        sizes.append(sum(b - a for a, b in batch))
    assert sizes == [32, 32, 16]
    assert share.take() == []
    share.trained(3)
    share.begin()
    assert share.take() is None, "it waits for more of the second epoch"
    assert share.epoch == 1


def test_steps_with_several_batches_confirm_all_but_the_first_ones() -> None:
    """Gradients are accumulated over 4 batches, and a loader reads 6 ahead."""
    machine = Machine("m", 10**6, 1, ahead=6)
    machine.share.hear(DataShare("data", 10**6, held=((0, 1000),)))
    for _ in range(10):
        for _ in range(4):
            assert machine.load()
            machine.loaded.pop(0)
        machine.share.stepped()
    assert machine.share.report().trained == ((0, 37),)


def test_a_worker_asks_for_no_more_than_it_needs() -> None:
    """Its loader takes a batch before it asks, and one while the answer is on its way."""
    book, share = ShareBook(LEASE_S), Share(DataShare("data", 10**6), 4)
    share.begin()
    share.hear(book.exchange(b"w", share.report(), 0.0))
    for _ in range(6):  # it reads ahead at first
        share.take()
    for _ in range(200):
        share.take()
        share.is_short()
        answer = book.exchange(b"w", share.report(), 0.0)
        share.take()
        share.hear(answer)
        share.trained(2)
    assert sum(stop - start for start, stop in share.report().held) <= 100


def test_ranges() -> None:
    assert joined([(5, 7), (1, 3), (3, 4), (6, 9)]) == [(1, 4), (5, 9)]
    assert without([(0, 10), (20, 30)], [(2, 4), (8, 22), (29, 40)]) == [(0, 2), (4, 8), (22, 29)]


# --- the server -------------------------------------------------------------------------------------------------


def beat(desk: Desk, peer: int, told: DataShare) -> DataShare:
    desk.send(peer, Heartbeat(1, 0, data=(told,)))
    reply = desk.last(peer, HeartbeatReply)
    assert reply is not None
    return reply.data[0]


def test_a_lost_workers_share_goes_to_the_next_one() -> None:
    """At once if it said goodbye; if its connection broke, once it does not come back for as long as a lease."""
    told = DataShare("data", 100, wanted=10)
    desk = Desk(limits={"worker_timeout_s": LEASE_S}).start(1, 2, 3)
    assert [beat(desk, peer, told).held for peer in (1, 2)] == [((0, 10),), ((10, 20),)]
    desk.send(1, Leave(Reason.LEFT))
    assert beat(desk, 3, told).held == ((0, 10),)
    desk.drop(2)
    assert beat(desk, 3, DataShare("data", 100, held=((0, 10),), wanted=10)).held == ((20, 30),)
    desk.now += LEASE_S
    assert beat(desk, 3, DataShare("data", 100, held=((0, 10), (20, 30)), wanted=20)).held == ((10, 20), (30, 40))


def test_who_comes_back_in_time_goes_on_with_what_it_holds() -> None:
    desk = Desk(limits={"worker_timeout_s": LEASE_S}).start(1, 2)
    beat(desk, 1, DataShare("data", 100, wanted=10))
    desk.drop(1)
    desk.hello(3, "w1", incarnation=incarnation("w1"))
    assert beat(desk, 3, DataShare("data", 100, trained=((0, 4),), held=((4, 10),))).held == ()
    desk.now += LEASE_S
    assert beat(desk, 2, DataShare("data", 100, wanted=5)).held == ((10, 15),)
    assert beat(desk, 3, DataShare("data", 100, trained=((0, 10),))).below == 10


@pytest.mark.parametrize(
    ("other", "text"),
    [
        (DataShare("data", 101), "the length 101 at this worker, and 100 in the run"),
        (DataShare("data", 100, seed=1), "the seed 1 at this worker, and 0 in the run"),
        (DataShare("data", 100, units=True), "the kind units at this worker, and batches in the run"),
    ],
)
def test_all_workers_have_the_same_data(other: DataShare, text: str) -> None:
    desk = Desk().start(1, 2)
    beat(desk, 1, DataShare("data", 100))
    desk.send(2, Heartbeat(1, 0, data=(other,)))
    assert isinstance(desk.error(2), ConfigError)
    assert text in str(desk.error(2))


def test_numbers_without_an_end_are_refused() -> None:
    for told in (DataShare("data", 0), DataShare("data", 9, below=ENDLESS), DataShare("data", 9, held=((5, ENDLESS),))):
        with pytest.raises(MalformedError):
            ShareBook(LEASE_S).exchange(b"w", told, 0.0)


def test_false_report_near_the_end_of_the_numbers_does_not_break_other_workers() -> None:
    for claim in (ENDLESS - 1, ENDLESS // 2 - 1, ENDLESS // 4 - 1):
        book, share = ShareBook(LEASE_S), Share(DataShare("data", 100), 4)
        share.begin(across=True)
        for false in (DataShare("data", 100, below=claim), DataShare("data", 100, held=((0, claim),))) * 3:
            with contextlib.suppress(MalformedError):
                book.exchange(b"liar", false, 0.0)
            share.hear(book.exchange(b"honest", share.report(), 0.0))
            assert share.take()
            share.trained(1)


def test_fragmenting_reports_keep_the_checkpoint_readable() -> None:
    book = ShareBook(LEASE_S)
    for first in range(0, 200_000, 8000):
        scattered = tuple((number, number + 1) for number in range(first, first + 8000, 2))
        book.exchange(b"liar", DataShare("data", 10**9, trained=scattered), 0.0)
    [saved] = book.saved()
    assert share_from_pb(share_to_pb(saved)) == saved


def test_one_worker_cannot_use_up_the_data_sets_or_block_a_name_after_leaving() -> None:
    book = ShareBook(LEASE_S)
    book.exchange(b"wrong", DataShare("data", 99, wanted=8), 0.0)
    for number in range(63):
        book.exchange(b"wrong", DataShare(f"set {number}", 1), 0.0)
    with pytest.raises(ConfigError, match="at most 64 data sets"):
        book.exchange(b"wrong", DataShare("one more", 1), 0.0)
    assert book.exchange(b"honest", DataShare("other", 10, wanted=1), 0.0).held
    book.leave(b"wrong")
    assert book.exchange(b"honest", DataShare("data", 100, wanted=1), 0.0).held == ((0, 1),)


@pytest.mark.parametrize("num_paused", [1, 2])
def test_samples_of_workers_that_leave_after_a_long_pause_are_trained_once(num_paused: int) -> None:
    """The pause holds the low watermark back, so the other workers collect hundreds of trained ranges."""
    book, trained = ShareBook(LEASE_S), Counter[int]()
    shares = {bytes([number]): Share(DataShare("data", 10**7), 4) for number in range(4)}
    paused = list(shares)[:num_paused]
    for share in shares.values():
        share.begin()
    for tick in range(700):
        if tick == 600:
            for worker in paused:
                book.leave(worker)
                del shares[worker]
        for worker, share in shares.items():
            if (worker not in paused or tick < 5) and (batch := share.take()):
                share.stepped()
                trained.update(number for first, stop in batch for number in range(first, stop))
            share.hear(book.exchange(worker, share.report(), 0.0))
    assert max(trained.values()) == 1
    assert set(range(1000)) <= trained.keys()


def test_batch_size_may_change_between_passes() -> None:
    share = Share(DataShare("data", 100), 4)
    share.hear(DataShare("data", 100, held=((0, 100),)))
    share.begin()
    assert share.take() == [(0, 4)]
    share.trained(1)
    share.begin(size=16)
    assert share.take() == [(4, 20)]
