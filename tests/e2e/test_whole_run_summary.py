"""Tests that a run's summary counts the work before its pauses and crashes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from loscar_cli.run_dir.reader import read_statuses
from loscar_server.account_file import ACCOUNT_FILE
from tests.harness.processes.checkpointing_machine import Machine
from tests.harness.processes.commands import Processes, wait_until


def wait_for_account(main: Machine, *machines: Machine) -> None:
    """Wait until the server's file has the steps that these machines have taken, apart from a discarded first one."""
    path = main.run_dir / "checkpoints" / ACCOUNT_FILE

    def is_current() -> bool:
        accounts = json.loads(path.read_bytes())["workers"] if path.exists() else []
        steps = {account["name"]: account["current_steps"] for account in accounts}
        return all(steps.get(m.directory.name, 0) >= len(m.read_computed_steps()) - 2 for m in machines)

    wait_until(is_current, "the accounts are written")


@pytest.mark.slow
def test_steps_cover_the_run_before_its_pause(processes: Processes, tmp_path: Path) -> None:
    main = Machine(processes, tmp_path / "main")
    main.allow(25)
    main.launch("4")
    main.wait_at(25)
    main.pause()
    main.allow()
    main.launch("4")
    main.wait()
    assert main.read_summary()["steps"] == [40]


@pytest.mark.slow
@pytest.mark.parametrize("resumes", [False, True], ids=["trained again", "in the script's checkpoint"])
def test_steps_before_the_crash_of_a_lone_machine_count_once(
    processes: Processes, tmp_path: Path, *, resumes: bool
) -> None:
    main = Machine(processes, tmp_path / "main")
    main.run_alone("1")
    arguments = ("9", "--resume", "last.pt") if resumes else ("8",)
    main.allow(60)
    main.launch(*arguments)
    main.wait_at(60)
    wait_for_account(main, main)
    main.crash()
    main.allow()
    main.launch(*arguments)
    main.wait()
    assert main.read_summary()["steps"] == [pytest.approx(80, abs=2)]


@pytest.mark.slow
def test_shares_and_steps_cover_a_crashed_main_machine_and_one_that_has_left(
    processes: Processes, tmp_path: Path
) -> None:
    machines = main, helper, leaver = [Machine(processes, tmp_path / name) for name in ("main", "helper", "leaver")]
    for machine in machines:
        machine.allow(20)
    main.launch("100")
    helper.join(main, "100")
    leaver.join(main, "100")
    for step in (20, 700):
        for machine in machines:
            machine.allow(step)
        for machine in machines:
            machine.wait_at(step)
    wait_for_account(main, *machines)
    leaver.pause()
    main.crash()
    earlier = main.read_computed_steps()  # The restart takes this file back to the last snapshot.
    main.allow()
    main.launch("100")
    helper.allow()
    main.process.wait(120)

    computed = {machine.directory.name: len(machine.read_computed_steps()) for machine in machines}
    computed["main"] = len({*earlier, *main.read_computed_steps()})
    shares = {share.name: share.share_fraction for share in read_statuses(main.run_dir)[-1].shares}
    assert shares == pytest.approx({name: count / sum(computed.values()) for name, count in computed.items()}, abs=0.02)
    assert sorted(main.read_summary()["steps"]) == pytest.approx(sorted(computed.values()), abs=10)
