"""Tests of when a deployment gives up its run, for orders of events that real containers produce only by chance."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from loscar_deploy import monitor
from loscar_deploy.monitor import Container, Deployment, Monitor, State
from loscar_deploy.programs import DeploymentError


class ScriptedDeployment(Deployment):
    """Shows one of `polls` after the other, and then finishes.

    A poll has the states of the server, the main worker and another worker, and the phase if the server replies.
    """

    advice_for_stopped = ""

    def __init__(self, *polls: str) -> None:
        self._polls = [*polls, ""]
        self.is_stopped = False

    def list_containers(self) -> list[Container]:
        words = self._polls.pop(0).split()
        exec_command = ("sh", "-c", f"echo {''.join(words[3:])}")
        return [
            Container(name, State[state], ("true", name), exec_command, name == "server", name == "main", exit_code=9)
            for name, state in zip(("server", "main", "other"), words, strict=False)
        ]

    def is_finished(self, containers: Sequence[Container]) -> bool:
        return not self._polls

    def stop(self) -> None:
        self.is_stopped = True


@pytest.fixture(autouse=True)
def without_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("POLL_INTERVAL_S", "PHASE_INTERVAL_S", "MAX_STANDSTILL_S"):
        monkeypatch.setattr(monitor, name, 0)


@pytest.mark.parametrize(
    ("polls", "culprit"),
    [
        (["RUNNING FAILED RUNNING", "RUNNING FAILED RUNNING waiting"], "main"),
        (["RUNNING FAILED RUNNING recovering"], "main"),
        (["RUNNING FAILED RUNNING running", "RUNNING FAILED RUNNING finished"], "main"),
        (["RUNNING RUNNING FAILED waiting"], "other"),
        (["FAILED FAILED RUNNING"], "server"),
    ],
)
def test_failure_that_the_others_would_wait_for_pauses_the_run(polls: list[str], culprit: str) -> None:
    deployment = ScriptedDeployment(*polls)
    with pytest.raises(DeploymentError, match=f"{culprit} has failed") as raised:
        Monitor(deployment).follow()
    assert (deployment.is_stopped, raised.value.exit_code) == (True, 9)


def test_run_goes_on_without_another_worker_and_outlasts_its_server(capsys: pytest.CaptureFixture[str]) -> None:
    polls = "RUNNING RUNNING FAILED running", "RUNNING RUNNING FAILED recovering", "SUCCEEDED RUNNING FAILED"
    Monitor(ScriptedDeployment(*polls)).follow()
    assert capsys.readouterr().err.count("other has failed, and the other workers train on") == 1


@pytest.mark.parametrize("poll", ["STOPPED RUNNING RUNNING", "RUNNING STOPPED SUCCEEDED"])
def test_stopped_containers_end_the_command_and_leave_the_others_for_a_repair(poll: str) -> None:
    deployment = ScriptedDeployment(poll)
    with pytest.raises(DeploymentError, match="To continue it, repeat the command"):
        Monitor(deployment).follow()
    assert not deployment.is_stopped
