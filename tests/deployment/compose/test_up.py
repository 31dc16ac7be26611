"""Runs plain `docker compose up` in a fresh clone that belongs to an ordinary user."""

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
from safetensors.torch import load_file

from tests.deployment.compose.engine import DEADLINE_S, SERVER_IMAGE, WORKER_IMAGE, Engine, call, wait_until
from tests.deployment.compose.stack import USER_ID, Stack, inspect, output_of
from tests.harness.processes.commands import Process, Processes
from tests.harness.scripts.user_project import COMMAND, write_project

pytestmark = pytest.mark.timeout(1800, method="signal")

TWO_WORKERS = "--scale worker-slower=0"
ONE_WORKER = f"{TWO_WORKERS} --scale worker-slow=0"


class Host:
    """A machine with a clone and a project beside it."""

    def __init__(self, engine: Engine, processes: Processes, directory: Path) -> None:
        self.stack = Stack(engine)
        self.project = write_project(directory / "my project")
        self.clone = directory / "loscar"
        self._processes = processes
        self.clone.mkdir()
        call("bash", "-ec", 'git ls-files -z | xargs -0 cp -p --parents -t "$0"', str(self.clone))
        call("chown", "-R", f"{USER_ID}:{USER_ID}", str(self.clone), str(self.project))

    def start(self, *command: str, **variables: str) -> Process:
        """Run a command in the clone. The project's name and the dashboard's port must differ between tests."""
        cleared = {name: "" for name in os.environ if name.startswith("LOSCAR_")}
        own = {"COMPOSE_PROJECT_NAME": self.stack.project}
        own["LOSCAR_DASHBOARD_PORT"] = self.stack.settings["LOSCAR_DASHBOARD_PORT"]
        return self._processes.start(*command, cwd=self.clone, **(cleared | own | variables))

    def up(self, arguments: str = "", *, uses_make: bool = False, **settings: str) -> Process:
        """Run the project's script with the images that the tests have built."""
        defaults = {"PROJECT": "../my project", "COMMAND": COMMAND}
        defaults |= {"SERVER_IMAGE": SERVER_IMAGE, "WORKER_IMAGE": WORKER_IMAGE}
        variables = {f"LOSCAR_{name}": value for name, value in (defaults | settings).items()}
        if uses_make:
            return self.start("make", "up", f"ARGS={arguments}", **variables)
        return self.start(*self.stack.engine.compose, "up", *arguments.split(), **variables)

    def assert_script_has_saved_the_model(self, run_name: str = "run-1") -> None:
        saved = self.project / "out/model.pt"
        assert saved.stat().st_uid == USER_ID
        final = load_file(self.project / ".loscar" / run_name / "model.safetensors")
        torch.testing.assert_close(dict(torch.load(saved)), final, rtol=0, atol=0)


@pytest.fixture
def host(engine: Engine, processes: Processes, tmp_path: Path) -> Iterator[Host]:
    created = Host(engine, processes, tmp_path)
    yield created
    created.stack.close()


@pytest.mark.ci
def test_plain_command_builds_the_images_and_trains_the_demo(host: Host, engine: Engine) -> None:
    images = {f"LOSCAR_{role.upper()}_IMAGE": f"{host.stack.project}-{role}" for role in ("server", "worker")}
    with engine.build_settings() as settings:
        up = host.start(*engine.compose, "up", **settings, **images)
        up.wait_for_output("worker-1 joined", 2 * DEADLINE_S)
    call("docker", "rmi", "--force", *images.values(), check=False)
    assert "requirements.py worker" in up.out + up.err, "the build shows its steps"

    # The link in the named file opens the dashboard, but does not reveal the run's token.
    ((address, file),) = re.findall(r"Dashboard: (http://127.0.0.1:\d+/) \(open the link in (\S+)\)", up.out + up.err)
    token = (host.clone / file).read_text().strip().removeprefix(f"{address}#token=")
    assert token not in up.out + up.err
    request = urllib.request.Request(f"{address}state.json", headers={"Authorization": f"Bearer {token}"})
    with urllib.request.urlopen(request) as reply:
        assert json.load(reply)["warnings"] == []
    with pytest.raises(urllib.error.HTTPError, match="401") as denied:
        urllib.request.urlopen(request.full_url)
    denied.value.close()
    assert token not in (host.clone / "deploy/compose/demo/.loscar/join-url").read_text()
    host.stack.wait_until_healthy("server")

    output = output_of(up)
    server_log = host.clone / "deploy/compose/demo/.loscar/run-1/logs/server.log"
    assert "started training with 3 workers" in server_log.read_text()
    assert output.count("Finished in") == 1
    assert "serving the final model" not in output
    assert "test accuracy 0.9" in output
    assert " /project/" not in output
    for label in ("final model is in", "Report:"):
        (path,) = re.findall(rf"{label} (\S+)", output)
        assert (host.clone / path).stat().st_uid == USER_ID
    assert {inspect(container)["State"]["ExitCode"] for container in host.stack.containers()} == {0}


def test_script_trains_with_delay_an_added_worker_and_a_killed_server(host: Host) -> None:
    (host.project / "slow").touch()
    output_of(host.up(f"--detach {TWO_WORKERS}", LINK="200ms"))
    host.stack.wait_for_rounds(rounds=2)
    call("docker", "kill", host.stack.container("server"))
    up = host.up(f"{TWO_WORKERS} --scale worker=2", LINK="200ms")
    status = host.stack.wait_for_status(lambda s: sum(m["steps"] > 3 for m in s["members"]) == 3, "three workers train")
    assert all(member["rtt_s"] > 0.19 for member in status["members"])
    assert (status["run_name"], status["main_worker"]) == ("run-1", "worker-1")
    other_script = host.up("--no-deps prepare", COMMAND="python other.py")
    assert "run `docker compose down`" in output_of(other_script)

    (host.project / "slow").unlink()
    assert "Report: ../my project/.loscar/run-1/report.html" in output_of(up)
    host.assert_script_has_saved_the_model()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"DENSITY": "7"}, "--density must be in (0, 1], got 7 (set by LOSCAR_DENSITY)"),
        ({"PROJECT": ""}, "LOSCAR_COMMAND needs LOSCAR_PROJECT"),
        ({"COMMAND": ""}, "LOSCAR_PROJECT needs a command"),
        ({"TASK": "digits"}, "not both"),
        ({"PROJECT": "../missing"}, "path does not exist"),
    ],
)
def test_wrong_setting_fails_the_command(settings: dict[str, str], message: str, host: Host) -> None:
    assert message in output_of(host.up(ONE_WORKER, **settings), status=1) + host.stack.logs()


def test_failing_worker_shows_its_error_and_ends_the_command(host: Host) -> None:
    (host.project / "requirements.txt").unlink()
    assert "can't open file" in output_of(host.up(ONE_WORKER, COMMAND="python trian.py | cat"))
    assert host.stack.wait_for_exit(host.stack.container("worker")) == 2


def test_make_up_resumes_after_ctrl_c_and_then_starts_the_next_run(host: Host) -> None:
    (host.project / "slow").touch()
    up = host.up(ONE_WORKER)
    up.wait_for_output("| step ", DEADLINE_S)
    up.signal_group(signal.SIGINT)
    up.wait(DEADLINE_S)
    (host.project / "slow").unlink()
    # Only the counts of the resumed run are estimates.
    expected_counts = {"run-1": r"about \d+ trained", "run-2": r"\d+ trained, 0 repeated, 0 never trained"}
    for run_name, counts in expected_counts.items():
        shutil.rmtree(host.project / "out")
        output = output_of(host.up(ONE_WORKER, uses_make=True))
        server_log = (host.project / ".loscar" / run_name / "logs/server.log").read_text()
        assert re.search(rf"micro-batches: {counts}$", server_log, re.MULTILINE), server_log
        assert "Installing" not in output
        host.assert_script_has_saved_the_model(run_name)
    output_of(host.start("make", "down"))
    assert not host.stack.containers()


def test_main_worker_gets_the_model_after_its_crash(host: Host) -> None:
    (host.project / "slow").touch()
    output_of(host.up(f"--detach {TWO_WORKERS}"))
    host.stack.wait_for_rounds(rounds=2)
    (host.project / "fail").touch()
    assert host.stack.wait_for_exit(host.stack.container("worker")) == 1
    (host.project / "slow").unlink()
    wait_until((host.project / ".loscar/run-1/report.html").exists, "the other worker finishes the run")
    assert host.stack.wait_for_exit(host.stack.container("server")) == 0

    (host.project / "fail").unlink()
    output_of(host.up(TWO_WORKERS))
    host.assert_script_has_saved_the_model()
