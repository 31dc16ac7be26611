"""Runs `make up` as a user would, with a project outside the repository."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from engine import DEADLINE_S, ROOT, SERVER_IMAGE, WORKER_IMAGE, Engine, call
from processes import Process, Processes
from safetensors.torch import load_file
from stack import Stack, address_of, inspect, output_of
from user_project import COMMAND, NUM_BATCHES, write_project

from loscar_core.split_work.micro_batch_schedule import MAX_HARMLESS_UNTRAINED_FRACTION

pytestmark = pytest.mark.timeout(1500, method="signal")

ONE_WORKER = "--scale worker-slow=0 --scale worker-slower=0"
USER_ID = 1234
"""The project's owner, whom the images do not know."""


class Host:
    """A machine with a project, on which `make up` runs."""

    def __init__(self, engine: Engine, processes: Processes, directory: Path) -> None:
        self.stack = Stack(engine)
        self.project = write_project(directory / "my project")
        self._processes = processes
        os.chown(self.project, USER_ID, USER_ID)

    def make_up(self, arguments: str = "", **settings: str) -> Process:
        defaults = {"PROJECT": str(self.project), "COMMAND": COMMAND, "USER": f"{USER_ID}:{USER_ID}"}
        defaults |= {"SERVER_IMAGE": SERVER_IMAGE, "WORKER_IMAGE": WORKER_IMAGE}
        variables = [f"LOSCAR_{name}={value}" for name, value in (defaults | settings).items()]
        variables += [f"COMPOSE_PROJECT_NAME={self.stack.project}", f"ARGS={arguments}"]
        cleared = {name: "" for name in os.environ if name.startswith("LOSCAR_")}
        return self._processes.start("make", "up", *variables, cwd=ROOT, **cleared)


@pytest.fixture
def host(engine: Engine, processes: Processes, tmp_path: Path) -> Iterator[Host]:
    created = Host(engine, processes, tmp_path)
    yield created
    created.stack.close()


@pytest.mark.ci
def test_script_trains_with_delay_unequal_cpus_an_added_worker_and_a_killed_server(host: Host) -> None:
    settings = {"LINK": "200ms", "METRICS": "0.0.0.0:9500"}
    (host.project / "slow").touch()
    (dashboard,) = re.findall("Dashboard: .*", output_of(host.make_up("--detach --scale worker-slower=0", **settings)))
    call("docker", "kill", host.stack.container("server"))  # The workers are still starting.
    up = host.make_up(**settings)
    up.wait_for_output("joined run run-1", DEADLINE_S)
    assert f"Restarting server.\n{dashboard}\n" in up.out
    assert "other settings is in progress (LOSCAR_LINK, LOSCAR_METRICS)" in output_of(
        host.make_up("--detach"), status=2
    )
    output_of(host.make_up("--detach --scale worker=2", **settings))
    status = host.stack.wait_for_status(lambda s: sum(m["steps"] > 3 for m in s["members"]) == 3, "three workers train")
    assert all(member["rtt_s"] > 0.19 for member in status["members"])

    ((address, token),) = re.findall(r"Dashboard: (http://127.0.0.1:\d+/)#token=(\S+)", up.out)
    request = urllib.request.Request(f"{address}state.json", headers={"Authorization": f"Bearer {token}"})
    with urllib.request.urlopen(request) as reply:
        assert json.load(reply)["warnings"] == []
    with pytest.raises(urllib.error.HTTPError, match="401") as denied:
        urllib.request.urlopen(request.full_url)
    denied.value.close()
    slow = host.stack.container("worker-slow")
    assert inspect(slow)["HostConfig"]["NanoCpus"] == 5e8
    with urllib.request.urlopen(f"http://{address_of(host.stack.container('server'))}:9500/metrics") as reply:
        assert re.search(rb"^loscar_server_round [1-9]", reply.read(), re.MULTILINE)

    (host.project / "slow").unlink()
    output, run_dir = output_of(up), host.project / ".loscar/run-1"
    # On a busy host, the sudden end of the slow steps lets a loop fall behind, which may cost a few micro-batches.
    (num_missing,) = re.findall(r" (\d+) never trained\n", output)
    assert int(num_missing) <= MAX_HARMLESS_UNTRAINED_FRACTION * NUM_BATCHES
    assert output.count("% of the batches") == 3
    assert f"Report: {run_dir}/report.html" in output
    saved = host.project / "out/model.pt"
    assert saved.stat().st_uid == USER_ID
    torch.testing.assert_close(dict(torch.load(saved)), load_file(run_dir / "model.safetensors"), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        pytest.param({"COMMAND": "python trian.py"}, "can't open file", marks=pytest.mark.ci),
        ({"COMMAND": "pyton train.py"}, "pyton: no such program"),
        ({"COMMAND": "kill -9 $$$$; true"}, "has failed with exit code 137"),
        ({"COMMAND": "python trian.py | cat"}, "has failed with exit code 2"),
        ({"MIN_WORKERS": "4"}, "would wait for LOSCAR_MIN_WORKERS=4 of 1 workers"),
        ({"DENSITY": "7"}, "--density must be in (0, 1], got 7 (set by LOSCAR_DENSITY)"),
        ({"CPUS": "4096"}, "LOSCAR_CPUS must be a number of cores up to"),
        ({"LINK": "rtt=fast"}, "rtt must be a duration"),
        ({"PARTITION": "by-label"}, "not for a training command (set by LOSCAR_PARTITION)"),
    ],
)
def test_wrong_setting_is_an_error_without_a_restart_loop(settings: dict[str, str], message: str, host: Host) -> None:
    (host.project / "requirements.txt").unlink()
    assert message in output_of(host.make_up(ONE_WORKER, **settings), status=2)
    for details in map(inspect, host.stack.containers()):
        assert details["State"]["Status"] in ("created", "exited")
        assert details["RestartCount"] <= (2 if "137" in message else 0)


def test_same_command_resumes_a_paused_run_and_then_starts_the_next(host: Host) -> None:
    (host.project / "slow").touch()
    up = host.make_up(ONE_WORKER)
    up.wait_for_output("\nstep ", DEADLINE_S)
    os.killpg(up.pid, signal.SIGINT)
    assert "The run continues" in output_of(up, status=-signal.SIGINT)
    call("make", "down", f"COMPOSE_PROJECT_NAME={host.stack.project}")
    (host.project / "slow").unlink()
    for announcement in ("Resuming run-1", "Starting run-2"):
        shutil.rmtree(host.project / "out")
        output = output_of(host.make_up(ONE_WORKER))
        assert announcement in output
        assert " 0 never trained" in output


def test_first_worker_is_the_main_worker_and_gets_the_model_after_its_crash(host: Host) -> None:
    arguments, settings = "--scale worker-slower=0", {"CPUS": "0.5", "CPUS_SLOW": "1"}  # The other one is ready first.
    (host.project / "slow").touch()
    up = host.make_up(arguments, **settings)
    up.wait_for_output("\nstep ", DEADLINE_S)
    assert host.stack.wait_for_status(bool, "a status")["main_worker"] == "worker-1"
    (host.project / "fail").touch()
    up.wait_for_output("the other workers train on", DEADLINE_S)
    (host.project / "slow").unlink()
    output_of(up, status=2)
    final = load_file(host.project / ".loscar/run-1/model.safetensors")

    (host.project / "fail").unlink()
    shutil.rmtree(host.project / "out")
    assert "Resuming run-1" in output_of(host.make_up(arguments, **settings))
    torch.testing.assert_close(dict(torch.load(host.project / "out/model.pt")), final, rtol=0, atol=0)


def test_task_ends_with_its_summary_and_accuracy(host: Host) -> None:
    output = output_of(host.make_up(ONE_WORKER, COMMAND="", TASK="digits", ROUNDS="100"))
    assert "Finished in" in output
    assert "test accuracy 0.9" in output


def test_run_that_has_finished_after_ctrl_c_is_shown_instead_of_repeated(host: Host) -> None:
    up = host.make_up(ONE_WORKER)
    up.wait_for_output("Installing", DEADLINE_S)
    os.killpg(up.pid, signal.SIGINT)
    assert host.stack.wait_for_exit(host.stack.container("worker")) == 0
    output = output_of(host.make_up(ONE_WORKER))
    assert "Finished in" in output
    assert "run-1/report.html" in output


@pytest.mark.parametrize("damage", ["kill", "rm --force", "pause"])
def test_same_command_repairs_each_container_and_keeps_the_dashboard(damage: str, host: Host) -> None:
    (host.project / "slow").touch()
    (dashboard,) = re.findall("Dashboard: .*", output_of(host.make_up("--detach --scale worker-slower=0")))
    host.stack.wait_for_rounds(rounds=2)
    for service in ("server", "worker", "worker-slow"):
        victim = host.stack.container(service)
        others = {other: inspect(other)["State"]["Pid"] for other in host.stack.containers() if other != victim}
        call("docker", *damage.split(), victim)
        assert dashboard in output_of(host.make_up("--detach"))
        goal = host.stack.wait_for_rounds(rounds=2)["round"]
        host.stack.wait_for_status(
            lambda s, goal=goal: sum(m["merged_round"] > goal for m in s["members"]) == 2, "both workers train"
        )
        assert {other: inspect(other)["State"]["Pid"] for other in others} == others
    up = host.make_up()
    up.wait_for_output("The run is in progress")
    (host.project / "slow").unlink()
    assert "run-1/report.html" in output_of(up)
    final = load_file(host.project / ".loscar/run-1/model.safetensors")
    torch.testing.assert_close(dict(torch.load(host.project / "out/model.pt")), final, rtol=0, atol=0)


def test_same_command_restarts_only_the_worker_whose_script_has_failed(host: Host) -> None:
    script = host.project / "train.py"
    failure = "    assert os.getcwd() == '/project' or not os.path.exists('/project/fail-others')\n"
    script.write_text(script.read_text().replace("    optimizer.step()", f"{failure}    optimizer.step()"))
    (host.project / "slow").touch()
    up = host.make_up("--scale worker-slower=0")
    up.wait_for_output("\nstep ", DEADLINE_S)
    (host.project / "fail-others").touch()
    up.wait_for_output("worker-slow-1 has failed, and the other workers train on", DEADLINE_S)
    (host.project / "fail-others").unlink()
    assert "Restarting worker-slow-1." in output_of(host.make_up("--detach"))
    host.stack.wait_for_status(lambda s: len(s["members"]) == 2, "the worker returns")
    (host.project / "slow").unlink()
    assert output_of(up).count("worker-1 joined run") == 1
