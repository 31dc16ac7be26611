"""Tests that inject failures into a run deployed with compose.yaml.

All tests share one stack: a server and three workers, each with half the CPU limit of the previous one. The last
test ends the run.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from tests.deployment.compose.engine import call, wait_until
from tests.deployment.compose.stack import USER_ID, Stack, inspect, kill_process, member, name_of

pytestmark = pytest.mark.timeout(1500, method="signal")

SERVICES = ("worker", "worker-slow", "worker-slower")


@pytest.fixture(scope="module")
def stack(stacks: Callable[..., Stack]) -> Stack:
    created = stacks(
        LOSCAR_TASK="digits",
        LOSCAR_LOG_LEVEL="info",
        LOSCAR_LOG_FORMAT="auto",
        LOSCAR_CHECKPOINT_EVERY="5s",
        LOSCAR_WORKER_TIMEOUT="6s",
        LOSCAR_START_DELAY="1s",
        # The limits add up to less than two cores, so that they alone determine the workers' speeds.
        LOSCAR_CPUS="0.6",
        LOSCAR_CPUS_SLOW="0.3",
        LOSCAR_CPUS_SLOWER="0.15",
    )
    created.up()
    wait_for_all_workers(created)
    return created


def wait_for_all_workers(stack: Stack) -> dict[str, Any]:
    """Wait until all three workers have contributed, and return the status."""
    names = [name_of(stack.container(service)) for service in SERVICES]

    def all_contributed(status: dict[str, Any]) -> bool:
        members = [member(status, name) for name in names]
        return len(status["members"]) == 3 and all(m is not None and m["contributed"] > 0 for m in members)

    return stack.wait_for_status(all_contributed, "three workers contribute")


def wait_for_contribution(stack: Stack, name: str) -> None:
    """Wait until a worker has merged a round that opened after this call."""
    start = stack.wait_for_status(lambda s: True, "the server replies")["round"]
    stack.wait_for_status(
        lambda s: (m := member(s, name)) is not None and m["contributed"] > 0 and m["merged_round"] > start + 1,
        f"{name} contributes again",
    )


def test_containers_are_confined_and_healthy(stack: Stack) -> None:
    for service in ("server", *SERVICES):
        container = stack.container(service)
        details = inspect(container)
        assert details["HostConfig"]["ReadonlyRootfs"]
        bindings = details["HostConfig"]["PortBindings"] or {}
        assert all((port, bound[0]["HostIp"]) == ("8080/tcp", "127.0.0.1") for port, bound in bindings.items())
        first_process = stack.execute(container, "cat", "/proc/1/status").stdout
        assert f"Uid:\t{USER_ID}\t" in first_process
        assert "CapPrm:\t0000000000000000" in first_process
        assert stack.execute(container, "touch", "/opt/loscar/x").returncode != 0
        role = service.partition("-")[0]
        # A container has no terminal, so every log line is JSON and names its source.
        lines = [json.loads(line) for line in stack.logs(container).splitlines()]
        assert {line["role"] for line in lines} == {role}
        assert {line["worker"] for line in lines} == {None if role == "server" else name_of(container)}
        assert {line["run"] for line in lines} - {None} == {"run-1"}
    stack.wait_until_healthy("server")


def test_unequal_cpu_limits_give_unequal_steps_without_idling(stack: Stack) -> None:
    names = [name_of(stack.container(service)) for service in SERVICES]

    def steps(status: dict[str, Any]) -> list[int]:
        return [(member(status, name) or {"steps": 0})["steps"] for name in names]

    before = wait_for_all_workers(stack)

    def unequal(status: dict[str, Any]) -> bool:
        full, half, quarter = (new - old for new, old in zip(steps(status), steps(before), strict=True))
        return status["round"] >= before["round"] + 15 and full > half > quarter > 0 and full > 1.5 * quarter

    fastest = stack.container("worker")
    assert [inspect(stack.container(service))["HostConfig"]["NanoCpus"] for service in SERVICES] == [6e8, 3e8, 1.5e8]
    periods, throttled = throttling(stack, fastest)
    try:
        after = stack.wait_for_status(unequal, "unequal numbers of steps")
    except AssertionError:
        all_periods, all_throttled = throttling(stack, fastest)
        if all_throttled - throttled < (all_periods - periods) / 2:
            pytest.skip("this machine is too busy: the fastest worker does not reach its CPU limit")
        raise
    for name in names:
        worker = member(after, name)
        assert worker is not None
        assert worker["idle_fraction"] < 0.05


def throttling(stack: Stack, container: str) -> tuple[int, int]:
    """Return the number of scheduler periods in which the container ran, and in which it was throttled."""
    text = stack.execute(container, "sh", "-c", "cd /sys/fs/cgroup; cat cpu/cpu.stat || cat cpu.stat").stdout
    counters = dict(line.split() for line in text.splitlines())
    return int(counters["nr_periods"]), int(counters["nr_throttled"])


def test_killed_worker_restarts_and_joins_again(stack: Stack) -> None:
    container = stack.container("worker-slow")
    name = name_of(container)
    restarts = inspect(container)["RestartCount"]
    kill_process(container)
    wait_until(lambda: inspect(container)["RestartCount"] > restarts, "the engine restarts the worker")
    wait_until(lambda: stack.logs(container).count("joined run") > 1, "the worker joins again")
    assert name_of(container) == name
    wait_for_contribution(stack, name)
    status = wait_for_all_workers(stack)
    assert "stream-closed" in {d["reason"] for d in status["departures"] if d["name"] == name}


def test_scaling_up_and_down(stack: Stack) -> None:
    wait_for_all_workers(stack)
    first = set(stack.containers("worker"))
    stack.up("--no-recreate", "--scale", "worker=2")
    [second] = set(stack.containers("worker")) - first
    name = name_of(second)
    stack.wait_for_status(
        lambda s: (m := member(s, name)) is not None and m["contributed"] > 0, "a fourth worker contributes"
    )
    stack.up("--no-recreate", "--scale", "worker=1")
    assert set(stack.containers("worker")) == first
    status = wait_for_all_workers(stack)
    assert [d["reason"] for d in status["departures"] if d["name"] == name][-1:] == ["restarting"]
    stack.wait_for_rounds()


def test_killed_server_restarts_and_resumes_the_run(stack: Stack) -> None:
    before = wait_for_all_workers(stack)
    server = stack.container("server")
    wait_until(lambda: "state-" in stack.execute(server, "ls", ".loscar/run-1/checkpoints").stdout, "a checkpoint")
    restarts = inspect(server)["RestartCount"]
    kill_process(server)
    after = stack.wait_for_status(lambda s: s["term"] > before["term"] and s["phase"] == "running", "a new term")
    assert inspect(server)["RestartCount"] > restarts
    assert after["run_id"] == before["run_id"]
    assert after["round"] >= before["round"], "the run restarted from the beginning"
    wait_for_all_workers(stack)
    stack.wait_for_rounds()
    assert "resuming run" in stack.logs(server)
    assert all(inspect(stack.container(service))["State"]["Running"] for service in SERVICES)


def test_recreated_server_keeps_its_run(stack: Stack) -> None:
    """Compose recreates a container when its image changes, and the new container may have another address."""
    before = wait_for_all_workers(stack)
    first = stack.container("server")
    call("docker", "stop", "-t", "40", first)
    log = stack.logs(first)
    assert "pausing the run" in log
    assert "ending the run" not in log
    assert ", which is saved" in log
    stack.up("--no-deps", "--force-recreate", "server")
    assert stack.container("server") != first
    after = stack.wait_for_status(lambda s: s["term"] > before["term"] and s["phase"] == "running", "a new term")
    assert after["run_id"] == before["run_id"]
    assert after["round"] >= before["round"], "the run restarted from the beginning"
    wait_for_all_workers(stack)
    stack.wait_for_rounds()
    assert all(inspect(stack.container(service))["State"]["Running"] for service in SERVICES)


def test_fetch_downloads_the_model_of_a_running_server(stack: Stack) -> None:
    """The command runs in the server's container, which has no PyTorch."""
    server, fetched = stack.container("server"), "/tmp/model.safetensors"
    result = stack.execute(server, "loscar", "fetch", "--output", fetched, "--json")
    assert result.returncode == 0, result.stderr
    report = json.loads(result.stdout)
    assert (report["phase"], report["round"] > 0) == ("running", True)
    sizes = "import sys; from safetensors.numpy import load_file; "
    sizes += "print(sum(values.nbytes for values in load_file(sys.argv[1]).values()))"
    result = stack.execute(server, "python3", "-c", sizes, fetched)
    assert int(result.stdout) == report["bytes"] > 0, result.stderr


def test_named_run_is_going_on_and_cannot_be_removed(stack: Stack) -> None:
    server = stack.container("server")
    (run,) = json.loads(stack.execute(server, "loscar", "runs", "--json").stdout)
    assert (run["name"], run["state"]) == ("run-1", "running")
    assert json.loads(stack.execute(server, "loscar", "status", "run-1", "--json").stdout)["members"]
    for command in (["pause"], ["resume"], ["rm"], ["rm", "--force", "--yes"]):
        assert "docker compose down" in stack.execute(server, "loscar", *command, "run-1").stderr


def test_ending_the_run_leaves_the_model_in_the_project(stack: Stack) -> None:
    """After `loscar stop`, every container exits with status 0 and is not restarted."""
    stack.wait_for_status(lambda s: s["round"] >= 40, "40 rounds")
    server, workers = stack.container("server"), [stack.container(service) for service in SERVICES]
    names = [name_of(worker) for worker in workers]
    stack.end_run()
    assert [stack.wait_for_exit(container) for container in (server, *workers)] == [0, 0, 0, 0]
    models = ", ".join(repr(f".loscar/run-1/models/{name}.safetensors") for name in names)
    check = f"import numpy as np; from safetensors.numpy import load_file; a, *others = map(load_file, ({models})); "
    check += "assert all(np.array_equal(a[k], b[k]) for b in others for k in a)"
    code = 'set -e; python3 -c "$1" >&2; loscar evaluate --task digits --json "$2"'
    result = stack.compose(
        "run", "--rm", "-T", "--no-deps", "--entrypoint", "sh", "worker",
        "-c", code, "sh", check, f".loscar/run-1/models/{names[0]}.safetensors",
    )  # fmt: skip
    assert json.loads(result.stdout)["accuracy"] >= 0.9
    # A restarted worker does not train the finished run again.
    call("docker", "start", *workers)
    assert [stack.wait_for_exit(container) for container in workers] == [0, 0, 0]
    assert all("Run run-1 has finished" in stack.logs(worker) for worker in workers)
