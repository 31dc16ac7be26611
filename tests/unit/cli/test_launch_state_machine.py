"""Tests the decisions of `loscar launch` in memory. `World` checks the rules that hold in every launch."""

from __future__ import annotations

import math
import random
import signal
from collections.abc import Callable
from functools import cache, partial
from typing import NamedTuple

import pytest

from loscar_cli.launch.events import Exit, Failed, HostEvent
from loscar_cli.launch.host_progress import HostPhase
from loscar_cli.launch.state_machine import MAX_ABSENCE_S, MAX_PREPARATION_WAIT_S, MAX_STRAGGLER_WAIT_S, Phase
from loscar_core.errors import ConnectError, WorkerFailedError
from tests.harness.launch_world import STEP_S, Host, Job, World

INTERRUPTED = 128 + signal.SIGINT
OUTAGE_S = 3.0


class Scenario(NamedTuple):
    """A way to launch. `prepare` sets the scene, and returns a fault that is part of it."""

    hosts: str = ""
    main: str = ""
    options: tuple[str, ...] = ()
    splits_work: bool = True
    prepare: Callable[[World], Callable[[], None] | None] = lambda _: None

    def make_world(self, seed: int = 0) -> World:
        hosts = (Host(name, is_main=name == self.main) for name in self.hosts.split())
        return World(*hosts, splits_work=self.splits_work, seed=seed)

    def run(self, world: World, disturb: Callable[[], None]) -> Exit:
        own_fault = self.prepare(world) or (lambda: None)
        return world.run(lambda: (own_fault(), disturb()), **dict.fromkeys(self.options, True))


def once(condition: Callable[[], object], action: Callable[[], object]) -> Callable[[], None]:
    """Return a disturbance that performs an action when a condition holds for the first time."""
    act = cache(action)
    return lambda: condition() and act()


def detach(world: World) -> None:
    assert world.run(detaches=True).status is None


def detach_and_reboot(world: World) -> None:
    detach(world)
    for host in world.hosts.values():
        world.reboot(host, 0)


def crash_here(world: World) -> Callable[[], None]:
    return once(lambda: world.trained_s > 3, partial(world.crash_script, None))


def pause(world: World) -> Callable[[], None]:
    return once(lambda: world.trained_s > 3, partial(world.report, signal.SIGINT))


SCENARIOS = {
    "alone": Scenario(),
    "hosts": Scenario("a b"),
    "own data": Scenario("a", splits_work=False),
    "failing script": Scenario("a", prepare=crash_here),
    "pausing": Scenario("a b", main="a", prepare=pause),
    "main host": Scenario("a b", main="a"),
    "detaching": Scenario("a b", main="a", options=("detaches",)),
    "attaching": Scenario("a b", main="a", options=("attaches",), prepare=detach),
    "attaching after a reboot": Scenario("a b", main="a", options=("attaches",), prepare=detach_and_reboot),
    "adding": Scenario("a", options=("only_adds",)),
}
EXIT_STATUSES = {"detaching": None, "failing script": 7, "pausing": INTERRUPTED}


def read_phases(world: World) -> tuple[Phase | HostPhase, ...]:
    return world.launch.phase, *(host.phase for host in world.launch.hosts)


@cache
def list_phases(name: str) -> list[tuple[Phase | HostPhase, ...]]:
    """Return the combinations of the launch's phase and the hosts' phases through which a scenario passes."""
    world, seen = SCENARIOS[name].make_world(), []
    SCENARIOS[name].run(world, lambda: seen.append(read_phases(world)))
    return list(dict.fromkeys(seen))


def disturb_in_phases(name: str, phases: object, fault: Callable[[World], None]) -> tuple[World, Exit]:
    world = SCENARIOS[name].make_world()
    return world, SCENARIOS[name].run(world, once(lambda: read_phases(world) == phases, partial(fault, world)))


def complete_run(world: World) -> None:
    """Repeat the command until the main host's script has succeeded, and its results have arrived."""
    world.wait(max(0, *(host.down_until_s - world.now_s + STEP_S for host in world.hosts.values())))
    for _ in range(3):
        if world.main.has_succeeded and not world.main.saved.has_job:
            break
        for host in world.hosts.values():
            if not (world.main.saved.has_job or host.job is None):  # `Transfers` removes a job of the same run.
                host.job = None
            host.has_succeeded &= host.job is not None or host.is_main
        world.run(attaches=world.main.saved.has_job)
    assert world.is_finished
    assert world.main.has_succeeded
    assert not world.main.has_results


def test_scenarios_reach_every_phase() -> None:
    reached = {phase for name in SCENARIOS for phases in list_phases(name) for phase in phases}
    assert reached == {*Phase, *HostPhase} - {Phase.ENDED}


@pytest.mark.parametrize("name", SCENARIOS)
def test_undisturbed_launch_trains_on_all_machines_and_leaves_nothing(name: str) -> None:
    world = SCENARIOS[name].make_world()
    outcome = SCENARIOS[name].run(world, lambda: None)
    assert (outcome.status, outcome.error) == (EXIT_STATUSES.get(name, 0), None)
    for host in world.hosts.values():
        assert host.num_begun == (2 if "reboot" in name else 1)
        assert host.saved.status.state == {"detaching": "training", "pausing": "stopped"}.get(name, "finished")
        assert host.saved.has_job == (host.job is not None) == (name == "detaching")


@pytest.mark.parametrize("name", SCENARIOS)
def test_ctrl_c_in_every_phase_ends_the_command_soon_and_loses_no_result(name: str) -> None:
    for phases in list_phases(name):
        times_s = []

        def interrupt(world: World, times_s: list[float] = times_s) -> None:
            times_s.append(world.now_s)
            world.report(signal.SIGINT)

        world, outcome = disturb_in_phases(name, phases, interrupt)
        assert world.now_s < times_s[0] + 6, phases
        # The command cannot stop a job before it has reached the host, and a second Ctrl+C skips the wait.
        if phases[0] < Phase.STOPPING_HOSTS and HostPhase.CONNECTING not in phases and name != "pausing":
            assert not any(host.job and host.job.is_alive for host in world.hosts.values()), phases
            assert outcome.status in (INTERRUPTED, world.script.status), phases
        if world.main is not None:
            assert isinstance(outcome.error, ConnectError) == world.main.saved.has_job, phases
        assert outcome.status or world.is_finished, phases
        if world.main is not None:
            complete_run(world)


@pytest.mark.parametrize("fault", [World.cut_off, World.reboot])
@pytest.mark.parametrize("name", list(SCENARIOS)[1:])
def test_run_is_completed_after_an_outage_in_every_phase(name: str, fault: Callable[..., None]) -> None:
    for index, host in enumerate(SCENARIOS[name].hosts.split(), start=1):
        for phases in list_phases(name):
            world, outcome = disturb_in_phases(name, phases, lambda w, host=host: fault(w, w.hosts[host], OUTAGE_S))
            if phases[index] is HostPhase.CONNECTING:  # A host that does not answer at first may be misspelled.
                assert world.hosts[host].saved.status.state == "failed"
            elif name not in (*EXIT_STATUSES, "adding"):
                assert (outcome.status, outcome.error, world.is_finished) == (0, None, True), (host, phases)
            if fault is World.cut_off:
                assert world.hosts[host].num_begun <= (2 if "reboot" in name else 1), (host, phases)
            if world.main is not None:
                complete_run(world)


@pytest.mark.parametrize("first_seed", range(0, 400, 100))
def test_random_faults_lose_no_result_repeat_no_job_and_end_every_wait(first_seed: int) -> None:
    for seed in range(first_seed, first_seed + 100):
        generator = random.Random(seed)
        scenario = generator.choice(list(SCENARIOS.values()))
        world = scenario.make_world(seed)

        def disturb(world: World = world, generator: random.Random = generator) -> None:
            if world.now_s > 40 or generator.random() > 0.06:
                return
            number = generator.choice([signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
            faults = [partial(world.report, number), partial(setattr, world, "is_claimed", True)]
            if world.main is None:
                faults += [partial(world.crash_script, None), partial(world.server.end, world.now_s, 1)]
            for host in world.hosts.values():
                duration_s = generator.choice([0, 2, 10, 150])
                faults += [partial(world.cut_off, host, duration_s), partial(world.reboot, host, duration_s)] * 2
                faults += [partial(world.kill, host), partial(world.crash_script, host)]
            generator.choice(faults)()

        outcome = scenario.run(world, disturb)
        if outcome.status == 0 and outcome.error is None and "only_adds" not in scenario.options:
            assert world.is_finished, seed
        if world.main is not None:
            complete_run(world)


def test_main_worker_begins_without_a_slow_host_and_lets_it_complete_its_installation() -> None:
    world = SCENARIOS["hosts"].make_world()
    world.hosts["b"].installation_s = MAX_STRAGGLER_WAIT_S + 25
    assert world.run().status == 0
    assert MAX_STRAGGLER_WAIT_S < world.script.begun_s < MAX_STRAGGLER_WAIT_S + 5
    assert world.now_s > world.hosts["b"].installation_s
    assert world.hosts["b"].saved.status.reason == "it was still installing when the run finished"


def test_installation_that_never_ends_delays_the_training_only_up_to_a_limit() -> None:
    world = World(Host("a", installation_s=math.inf))
    world.run(once(lambda: "Ctrl+C skips this." in "".join(world.lines[-1:]), partial(world.report, signal.SIGINT)))
    assert world.is_finished
    assert world.script.begun_s == pytest.approx(MAX_PREPARATION_WAIT_S, abs=2)


def test_launch_does_not_train_alone_if_every_host_has_failed() -> None:
    world = World(Host("a", down_until_s=math.inf))
    assert isinstance(world.run().error, WorkerFailedError)
    assert world.trained_s == 0


def test_run_is_handed_to_another_launch_while_the_other_workers_train() -> None:
    world = SCENARIOS["failing script"].make_world()
    world.is_claimed = True
    assert SCENARIOS["failing script"].run(world, lambda: None) == Exit(7, run=None)
    assert "Another `loscar launch` continues run-1." in world.lines


def test_host_whose_jobs_keep_being_killed_is_given_up() -> None:
    world = SCENARIOS["hosts"].make_world()
    assert world.run(partial(world.kill, world.hosts["b"])).status == 0
    assert world.hosts["b"].saved.status.reason == "its processes keep being killed"


def test_job_that_another_run_has_started_during_an_outage_is_left_alone() -> None:
    world = SCENARIOS["hosts"].make_world()

    def take_host() -> None:
        world.cut_off(world.hosts["b"], 0)
        world.hosts["b"].job, world.hosts["b"].order = Job(0, math.inf, run="other"), None
        world.report(HostEvent("b", Failed("the connection is closed", "", is_connection_lost=True)))

    world.run(once(lambda: world.trained_s > 1 and world.hosts["b"].order, take_host))
    assert world.hosts["b"].job.is_alive
    assert world.hosts["b"].saved.status.reason.startswith("run other has begun to use it")


@pytest.mark.parametrize(("number", "has_trained"), [(signal.SIGHUP, True), (signal.SIGTERM, False)])
def test_closed_terminal_detaches_once_the_hosts_train_and_sigterm_at_once(number: int, has_trained: bool) -> None:
    world = SCENARIOS["main host"].make_world()
    assert world.run(once(lambda: world.now_s > 1, partial(world.report, number))).status is None
    assert (world.trained_s > 0) == has_trained
    assert all(host.job.is_alive for host in world.hosts.values())


def test_detaching_waits_only_a_while_for_a_host_that_is_gone() -> None:
    world = SCENARIOS["detaching"].make_world()
    vanish = once(lambda: world.hosts["b"].job, partial(world.reboot, world.hosts["b"], math.inf))
    outcome = world.run(lambda: (vanish(), setattr(world, "trained_s", 0)), detaches=True)
    assert outcome.status is None
    assert world.now_s > MAX_ABSENCE_S
    assert "run-1 now runs on a." in world.lines


def test_other_hosts_train_although_the_main_host_forbids_forwarding() -> None:
    world = World(Host("a", is_main=True, forbids_forwarding=True), Host("b"))
    assert world.run(lambda: setattr(world, "trained_s", 0), detaches=True).status is None
    assert [host.num_begun for host in world.hosts.values()] == [1, 1]
    complete_run(world)


@pytest.mark.parametrize("lifetime_s", [0, 5])
def test_added_host_does_not_wait_forever_for_a_server_that_is_gone(lifetime_s: float) -> None:
    world = World(Host("a"))
    assert world.run(lambda: world.server.end(lifetime_s, 1, delay_s=0), only_adds=True).error is not None
    assert world.hosts["a"].job is None


@pytest.mark.parametrize("is_server_gone", [False, True])
def test_command_that_only_adds_does_not_wait_forever_for_a_host_that_is_gone(is_server_gone: bool) -> None:
    world = World(Host("a"))

    def vanish() -> None:
        world.cut_off(world.hosts["a"], math.inf)
        world.server.end(world.now_s if is_server_gone else math.inf, 1)

    outcome = world.run(once(lambda: world.launch.phase is Phase.TRAINING, vanish), only_adds=True)
    assert (outcome.error is not None) == is_server_gone
    assert "a is unreachable" in "".join(world.lines)


@pytest.mark.parametrize("waited_s", [0, 1, 20])
@pytest.mark.parametrize("has_rebooted", [False, True])
def test_pause_fetches_the_files_and_starts_no_job(waited_s: float, has_rebooted: bool) -> None:
    world = SCENARIOS["main host"].make_world()
    (detach_and_reboot if has_rebooted else detach)(world)
    world.wait(waited_s)
    assert world.run(attaches=True, pauses=True).error is None
    assert world.num_fetches == 1
    assert [(host.job, host.num_begun) for host in world.hosts.values()] == [(None, 1)] * 2
