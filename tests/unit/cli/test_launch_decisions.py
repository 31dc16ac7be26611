"""Tests of how `loscar launch` chooses its run and divides the GPUs."""

from __future__ import annotations

import asyncio
import shutil
import signal
import socket
import subprocess
import sys
import uuid
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from loscar_cli.launch.gpus import VISIBLE_DEVICES, count_gpu_shares, plan_worker_environments
from loscar_cli.launch.run_history import Invocation, RunHistory, SelectedRun, advise_restart
from loscar_cli.launch.run_monitor import RunMonitor
from loscar_cli.launch.script import ScriptOptions, ScriptWorkers
from loscar_cli.tls import join_urls
from loscar_core.errors import ConfigError, ModelChangedError, SlowLinkError, WorkerFailedError
from loscar_core.project.script_report import FailureRecord
from loscar_core.server.status import HostStatus, MemberStatus, RunStatus
from loscar_core.system.log_rotation import MAX_FILE_BYTES
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from tests.harness.processes.commands import wait_until

COMMAND = ["python", "train.py", "--config=run.yaml", "--out", "result.json"]


@pytest.fixture
def history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunHistory:
    """A history whose latest run, run-1, has trained `COMMAND` and is unfinished."""
    monkeypatch.chdir(tmp_path)
    for name in ("train.py", "run.yaml"):
        Path(name).write_text("first")
    RunHistory(Path(".loscar")).record("run-1", Invocation.describe(COMMAND, {}))
    return RunHistory(Path(".loscar"))


def test_file_that_the_script_has_written_does_not_prevent_resuming(history: RunHistory) -> None:
    Path("result.json").write_text("{}")
    assert history.select(Invocation.describe(COMMAND, {}), None) == SelectedRun("run-1", is_new=False)


@pytest.mark.parametrize(
    ("edited", "arguments", "options", "reason"),
    [
        ("train.py", [], {}, "train.py has changed"),
        ("run.yaml", [], {}, "run.yaml has changed"),
        ("other.py", ["--lr", "1"], {}, "it ran `python train.py"),
        ("other.py", [], {"seed": "3"}, "it was launched with other options"),
    ],
)
def test_changed_training_starts_a_new_run_unless_the_old_one_is_named(
    edited: str, arguments: list[str], options: dict[str, str], reason: str, history: RunHistory
) -> None:
    Path(edited).write_text("second")
    invocation = Invocation.describe(COMMAND + arguments, options)
    name, is_new, note, *_ = history.select(invocation, None)
    assert (name, is_new) == ("run-2", True)
    assert reason in str(note)
    assert history.select(invocation, "run-1")[:2] == ("run-1", False)
    assert "Resuming run-1 although" in str(history.select(invocation, "run-1").note)


@pytest.mark.parametrize(
    ("status", "edited", "advice"),
    [
        (130, "other.py", "run the same command again"),
        (130, "train.py", "although train.py has changed, run the command with --run-name run-1"),
        (1, "other.py", "correct the cause of the error, and then run the command with --run-name run-1"),
        (ModelChangedError.exit_code, "other.py", "would fail again"),
    ],
)
@pytest.mark.usefixtures("history")
def test_same_command_is_advised_only_if_it_can_continue_the_run(status: int, edited: str, advice: str) -> None:
    Path(edited).write_text("second")
    assert advice in advise_restart(Path(".loscar/run-1"), status, "To continue it", is_named=False)


def test_changed_secret_is_noticed_but_not_named() -> None:
    first, second = (Invocation.describe(["train", f"--key={key}"], {}) for key in "ab")
    assert second.find_change(first) == "a hidden argument has changed"


def test_name_of_a_deleted_run_is_not_used_again(history: RunHistory) -> None:
    shutil.rmtree(".loscar/run-1")
    assert history.select(Invocation.describe(COMMAND, {}), None) == SelectedRun("run-2", is_new=True)


@pytest.mark.parametrize("content", ["", "[]", '{"port": 1, "runs": {"a": {}}}'])
def test_damaged_history_is_refused(content: str, tmp_path: Path) -> None:
    (tmp_path / "launch.json").write_text(content)
    with pytest.raises(ConfigError, match="is damaged"):
        RunHistory(tmp_path)


@pytest.mark.parametrize(
    ("visible", "program", "num_workers", "expected"),
    [
        ("2,3", "python", None, ["2", "3"]),
        ("0,1,2,3", "python", 2, ["0,1", "2,3"]),
        ("0,1", "python", 4, ["0", "0", "1", "1"]),
        ("0,1", "python", 1, [None]),
        ("0,1", "/bin/torchrun", None, [None]),
        ("", "python", None, [None]),
        ("-1", "python", 2, [None, None]),
    ],
)
def test_visible_gpus_are_divided_among_the_workers(
    visible: str, program: str, num_workers: int | None, expected: list[str | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VISIBLE_DEVICES, visible)
    environments = plan_worker_environments([program, "train.py"], num_workers)
    assert [environment.get(VISIBLE_DEVICES) for environment in environments] == expected
    assert count_gpu_shares([program, "train.py"], num_workers) == len(set(expected))


@pytest.mark.parametrize(
    ("command", "num_workers"),
    [
        ("python train.py --output runs/accelerate", 2),
        ("python -m trainer --strategy deepspeed", 2),
        ("bash train.sh deepspeed", 2),
        ("python -m torch.distributed.launch train.py", 1),
        ("uv run accelerate launch -m trainer", 1),
        ("torchrun --nproc-per-node 2 train.py -m fast", 1),
    ],
)
def test_only_a_launcher_before_the_script_keeps_all_gpus(
    command: str, num_workers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VISIBLE_DEVICES, "0,1")
    assert len(plan_worker_environments(command.split(), None)) == num_workers


def test_unequal_division_of_gpus_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VISIBLE_DEVICES, "0,1,2")
    with pytest.raises(ConfigError, match="cannot share 3 GPUs"):
        plan_worker_environments(["python"], 2)


def test_process_that_starts_the_command_does_not_import_pytorch() -> None:
    code = "import sys, loscar_cli.commands.launch, loscar_cli.launch.script; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_accepted_change_does_not_prevent_the_next_continuation(history: RunHistory) -> None:
    invocation = Invocation.describe(COMMAND, {})
    Path("train.py").write_text("second")
    Path("run.yaml").unlink()
    assert "because train.py and run.yaml have changed" in str(history.select(invocation, None).note)
    history.record("run-1", invocation)
    assert history.select(invocation, None) == SelectedRun("run-1", is_new=False)


@pytest.mark.parametrize(
    ("command", "is_input"),
    [
        (["./used"], True),
        (["python", "train.py", "--data=used.parquet"], True),
        (["python", "train.py", "--database=used.sqlite"], False),
        (["sh", "-c", "python train.py > used.log"], False),
    ],
)
def test_file_that_only_the_command_names_counts_unless_it_may_be_a_log(
    command: list[str], is_input: bool, history: RunHistory
) -> None:
    file = Path(command[-1][command[-1].index("used") :])
    file.write_text("first")
    history.record("run-1", Invocation.describe(command, {}))
    file.write_text("second")
    assert history.select(Invocation.describe(command, {}), None).is_new == is_input


def test_join_url_has_the_address_of_the_lan_beside_that_of_a_vpn(monkeypatch: pytest.MonkeyPatch) -> None:
    hosts = {"lo": "127.0.0.1", "docker0": "172.17.0.1", "eth0": "192.168.1.20", "eth1": "10.0.0.2", "tun0": "10.8.0.6"}
    addresses = {name: [SimpleNamespace(family=socket.AF_INET, address=host)] for name, host in hosts.items()}
    monkeypatch.setattr("psutil.net_if_addrs", lambda: addresses)
    monkeypatch.setattr("psutil.net_if_stats", lambda: {name: SimpleNamespace(isup=name != "eth1") for name in hosts})
    monkeypatch.setattr(join_urls, "_outbound_address", lambda: hosts["tun0"])
    assert join_urls.advertised_addresses("0.0.0.0:7", None) == "10.8.0.6:7,192.168.1.20:7"


def test_large_log_of_a_worker_is_rotated(tmp_path: Path) -> None:
    command = [sys.executable, "-c", f"print('x' * {MAX_FILE_BYTES}, flush=True); import signal; signal.pause()"]
    script = ScriptOptions(
        command=command,
        name="w",
        num_workers=1,
        model_path=None,
        log_dir=tmp_path,
        log_level="info",
        environment={},
    )
    workers = ScriptWorkers(replace(script, command=["sleep", "1000"]), further=[script])

    async def supervise() -> None:
        waiting = asyncio.create_task(workers.wait())
        await asyncio.to_thread(wait_until, (tmp_path / "worker-2.log.1").exists, "the log is rotated")
        workers.stop(signal.SIGTERM)
        await waiting

    with workers.started(seed=None):
        asyncio.run(supervise())
    assert (tmp_path / "worker-2.log").stat().st_size == 0


def run_two_copies(directory: Path, second: str) -> tuple[int, FailureRecord | None]:
    """Run a command of which only the second copy executes the code `second`, and return the status and the failure."""
    code = (
        "import json, os, pathlib, sys, time; from loscar_core.project.script_report import *\n"
        "settings = json.loads(os.environ['LOSCAR_ATTACH']); report_dir = pathlib.Path(settings['report_dir'])\n"
        "Report(is_joining=True, joined_ns=1).write(report_dir)\n"
        f"while not os.path.exists({str(directory / 'worker-2.log')!r}): time.sleep(0.01)\n"
        f"if settings['options']['name'] != 'box': {second}"
    )
    script = ScriptOptions(
        command=[sys.executable, "-c", code],
        name="box",
        num_workers=2,
        model_path=None,
        log_dir=directory,
        log_level="info",
        environment={},
    )
    workers = ScriptWorkers(script)
    with workers.started(seed=None):
        return asyncio.run(workers.wait()), workers.failure


@pytest.mark.parametrize("status", [7, 24, 255])
def test_copy_that_exits_by_itself_has_failed_whatever_its_status(status: int, tmp_path: Path) -> None:
    message = f"worker box#2 exited with status {status} after printing: no data"
    failure = FailureRecord(WorkerFailedError.exit_code, message)
    assert run_two_copies(tmp_path, f"print('no data'); sys.exit({status})") == (status, failure)


def test_copy_that_the_run_has_not_needed_has_not_failed(tmp_path: Path) -> None:
    dismissal = f"Report(failed_ns=2, failure=FailureRecord({SlowLinkError.exit_code}, '')).write(report_dir); exit(1)"
    assert run_two_copies(tmp_path, dismissal) == (0, None)


def test_join_takes_no_name_that_belongs_to_a_host_or_another_machine() -> None:
    members, hosts = (MemberStatus(name="desktop#2"),), (HostStatus(name="box", state="installing"),)
    status = RunStatus(run_id=uuid.uuid4().hex, members=members, hosts=hosts)
    monitor = RunMonitor(AdminClient("127.0.0.1:1", ClientSecurity()), "127.0.0.1:1", ClientSecurity(), status)
    assert [name for name in ("desktop", "box", "box-2") if monitor.try_claim_name(name)] == ["box-2"]


def test_json_file_that_the_script_writes_does_not_begin_a_new_run(tmp_path: Path) -> None:
    log, config = tmp_path / "log.json", tmp_path / "config.json"
    names = []
    for start, settings in enumerate(["old", "old", "old", "new", "new"]):
        config.write_text(settings)
        history = RunHistory(tmp_path / "runs")
        invocation = Invocation.describe(["python", "train.py", str(config), f"--log={log}"], {})
        names.append(history.select(invocation, None).name)
        history.record(names[-1], invocation)
        (tmp_path / "runs" / names[-1]).mkdir(exist_ok=True)
        log.write_text(str(start))
    assert names == ["run-1", "run-1", "run-1", "run-2", "run-2"]
