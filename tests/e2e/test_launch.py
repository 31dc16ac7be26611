"""Tests of `loscar launch` and `loscar join`, with one directory for each machine and an unchanged script."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import socket
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from safetensors.torch import load_file

from loscar_cli.run_dir.reader import read_statuses
from loscar_core.errors import ConfigError, ConnectError, PortInUseError, ResourceError
from loscar_server.checkpoint import read_checkpoint
from tests.harness.paths import ROOT
from tests.harness.processes.commands import Process, Processes, alive, descendants, wait_until

pytestmark = pytest.mark.timeout(300)

WAIT_S = 120
STEPS = 300
COMMAND = sys.executable, "train.py", str(STEPS)
LOOPBACK = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"


class Machine:
    """A directory with a copy of the script, in which commands run."""

    def __init__(self, processes: Processes, directory: Path) -> None:
        self.directory = directory
        self.slow = directory / "slow"
        self._processes = processes
        directory.mkdir()
        shutil.copy(ROOT / "tests/harness/scripts/launch_script.py", directory / "train.py")

    def loscar(self, *arguments: str, **environment: str) -> Process:
        (self.directory / "progress").unlink(missing_ok=True)
        return self._processes.loscar(*arguments, cwd=self.directory, **environment)

    def launch(self, *options: str, command: tuple[str, ...] = COMMAND, **environment: str) -> Process:
        return self.loscar("launch", *LOOPBACK, *options, "--", *command, **environment)

    def join(self, launch: Process) -> Process:
        """Run the line that `launch` has printed."""
        return self.loscar(*shlex.split(join_line(launch))[1:])

    def wait_for_passes(self, process: Process, count: int) -> None:
        def has_computed() -> bool:
            assert process.popen.poll() is None, process.err
            progress = self.directory / "progress"
            return progress.exists() and int(progress.read_text() or 0) >= count

        wait_until(has_computed, f"{count} micro-batches in {self.directory.name}", WAIT_S)

    def result(self, gpu: str = "", subdirectory: str = "") -> dict[str, Any]:
        result: dict[str, Any] = torch.load(self.directory / subdirectory / f"result-{gpu}.pt")
        return result

    @property
    def runs(self) -> list[str]:
        return sorted(path.name for path in (self.directory / ".loscar").iterdir() if path.is_dir())


@pytest.fixture
def desktop(processes: Processes, tmp_path: Path) -> Machine:
    return Machine(processes, tmp_path / "desktop")


@pytest.fixture
def old_pc(processes: Processes, tmp_path: Path) -> Machine:
    return Machine(processes, tmp_path / "old-pc")


def join_line(launch: Process) -> str:
    launch.wait_for_output("Dashboard: http://127.0.0.1:", WAIT_S)
    return re.findall(r"^ +(loscar join .*)$", launch.err, re.MULTILINE)[0]


def expect_success(*processes: Process) -> None:
    for process in processes:
        assert process.wait(WAIT_S) == 0, process.err


def start_slowly(machine: Machine, *options: str) -> Process:
    machine.slow.touch()
    launch = machine.launch(*options)
    machine.wait_for_passes(launch, 10)
    return launch


def start_pair(desktop: Machine, old_pc: Machine) -> tuple[Process, Process]:
    desktop.slow.touch()
    old_pc.slow.touch()
    launch = desktop.launch()
    join = old_pc.join(launch)
    desktop.wait_for_passes(launch, 10)
    old_pc.wait_for_passes(join, 10)
    return launch, join


def assert_same_model(*results: dict[str, Any]) -> None:
    for result in results:
        torch.testing.assert_close(result["model"], results[0]["model"], rtol=0, atol=0)
        assert result["test_loss"] < 0.2  # The targets have a variance of 4.


def find_server(launch: Process) -> psutil.Process:
    return next(child for child in descendants(launch.pid) if alive(child) and "server" in child.cmdline())


@pytest.mark.smoke
@pytest.mark.cold_start
def test_printed_line_adds_a_machine_and_both_save_the_same_model(desktop: Machine, old_pc: Machine) -> None:
    launch, join = start_pair(desktop, old_pc)
    assert desktop.loscar("status").wait() == 0
    desktop.slow.unlink()
    old_pc.slow.unlink()
    expect_success(launch, join)

    first, second = desktop.result(), old_pc.result()
    assert first["draws"] == second["draws"]
    assert_same_model(first, second)
    assert len(first["computed"]) + len(second["computed"]) <= 2 * STEPS + 4
    run_dir = desktop.directory / ".loscar/run-1"
    torch.testing.assert_close(load_file(run_dir / "model.safetensors"), dict(first["model"]), rtol=0, atol=0)
    assert (run_dir / "report.html").exists()
    for process in (launch, join):
        assert "Finished" in process.err
        assert socket.gethostname().partition(".")[0] + "-2" in process.err
    status = desktop.loscar("status")
    expect_success(status)
    assert "Finished in" in status.out
    assert "Report: .loscar/run-1/report.html" in status.out


@pytest.mark.slow
@pytest.mark.ci
def test_run_that_a_limit_ends_early_says_how_many_steps_were_skipped(desktop: Machine) -> None:
    desktop.slow.touch()
    launch = desktop.launch("--rounds", "20")
    expect_success(launch)
    assert "Finished" not in launch.err
    assert "Ended early at step" in launch.err
    (skipped,) = re.findall(r"skipped its last (\d+) steps", launch.err)
    assert int(skipped) == pytest.approx(STEPS - len(desktop.result()["computed"]) / 2, abs=1)


@pytest.mark.slow
def test_second_launch_starts_a_new_run_with_the_same_join_url(desktop: Machine) -> None:
    first = desktop.launch()
    expect_success(first)
    first_url = first.wait_for_join_url()
    second = desktop.launch(LOSCAR_TOKEN="of another run")
    expect_success(second)
    assert second.wait_for_join_url() == first_url
    assert "Starting run-2" in second.err
    assert len(desktop.result()["computed"]) == 2 * STEPS

    refused = desktop.launch("--run-name", "run-1")
    assert refused.wait() == ConfigError.exit_code
    assert "run run-1 has finished" in refused.err
    assert desktop.runs == ["run-1", "run-2"]


@pytest.mark.slow
@pytest.mark.parametrize("how", [pytest.param("ctrl_c", marks=pytest.mark.ci), "sigterm", "sigkill", "exception"])
def test_same_command_resumes_an_interrupted_run(how: str, desktop: Machine) -> None:
    launch = start_slowly(desktop)
    desktop.wait_for_passes(launch, 20)
    children = descendants(launch.pid)
    if how == "ctrl_c":
        os.killpg(launch.pid, signal.SIGINT)
    elif how == "exception":
        (desktop.directory / "fail").touch()
    else:
        launch.signal(signal.Signals[how.upper()])
    assert launch.wait(WAIT_S) == {"sigterm": 143, "sigkill": -9, "exception": 1}.get(how, 130), launch.err
    wait_until(lambda: not any(map(alive, children)), "the server and the script exit")
    assert ("run the same command again" in launch.err) == (how not in ("sigkill", "exception"))
    assert ("run the command with --run-name run-1" in launch.err) == (how == "exception")
    assert ("Traceback" in launch.err) == (how == "exception")

    first_url = launch.wait_for_join_url()
    desktop.slow.unlink()
    (desktop.directory / "fail").unlink(missing_ok=True)
    resumed = desktop.launch()
    expect_success(resumed)
    assert "Resuming run-1" in resumed.err
    assert re.search(r"micro-batches: about \d+ trained$", resumed.err, re.MULTILINE)
    assert resumed.wait_for_join_url() == first_url
    assert len(desktop.result()["computed"]) == 2 * STEPS  # The script has got its list back.
    assert how in ("sigkill", "exception") or "repeats the steps" not in resumed.err
    assert_same_model(desktop.result())


@pytest.mark.slow
def test_other_machine_continues_when_a_paused_run_is_resumed(desktop: Machine, old_pc: Machine) -> None:
    launch, join = start_pair(desktop, old_pc)
    os.killpg(launch.pid, signal.SIGINT)
    assert launch.wait(WAIT_S) == 130
    resumed = desktop.launch("--recovery-timeout", "1h")  # The run must not wait for the interrupted process.
    desktop.wait_for_passes(resumed, 10)
    desktop.slow.unlink()
    old_pc.slow.unlink()
    expect_success(resumed, join)
    assert_same_model(desktop.result(), old_pc.result())


@pytest.mark.slow
def test_other_machine_finishes_the_run_after_the_first_script_has_failed(desktop: Machine, old_pc: Machine) -> None:
    launch, join = start_pair(desktop, old_pc)
    (desktop.directory / "fail").touch()
    launch.wait_for_output("the other workers continue", WAIT_S)
    old_pc.slow.unlink()
    expect_success(join)
    assert launch.wait(WAIT_S) == 1
    # The other loop may already have passed a micro-batch that the failed script held.
    assert re.search(r"^Finished|The model lacks (about )?\d of 600 ", launch.err, re.MULTILINE)
    saved = load_file(desktop.directory / ".loscar/run-1/model.safetensors")
    torch.testing.assert_close(saved, dict(old_pc.result()["model"]), rtol=0, atol=0)

    (desktop.directory / "fail").unlink()
    expect_success(desktop.launch())
    assert len(desktop.result()["computed"]) < 10
    assert_same_model(desktop.result(), old_pc.result())
    desktop.launch().wait_for_output("Starting run-2", WAIT_S)


@pytest.mark.slow
def test_same_command_takes_over_the_run_while_the_other_machine_trains(desktop: Machine, old_pc: Machine) -> None:
    launch, join = start_pair(desktop, old_pc)
    (desktop.directory / "fail").touch()
    launch.wait_for_output("the other workers continue", WAIT_S)
    (desktop.directory / "fail").unlink()
    assert desktop.launch(command=(*COMMAND, "other")).wait(WAIT_S) == ConfigError.exit_code
    broken = desktop.launch("--run-name", "run-1", command=("false",))
    broken.wait_for_output("the other workers continue", WAIT_S)
    again = desktop.launch("--run-name", "run-1", "--recovery-timeout", "1h")
    assert launch.wait(WAIT_S) == broken.wait(WAIT_S) == 1
    desktop.wait_for_passes(again, 10)
    desktop.slow.unlink()
    old_pc.slow.unlink()
    expect_success(again, join)
    assert_same_model(desktop.result(), old_pc.result())
    assert (desktop.result()["is_main"], old_pc.result()["is_main"]) == (True, False)


@pytest.mark.slow
def test_launch_ends_while_the_loop_of_another_machine_stands_still(desktop: Machine, old_pc: Machine) -> None:
    launch = start_slowly(desktop, "--round-timeout", "1h")
    old_pc.slow.touch()
    join = old_pc.loscar("join", "--server-timeout", "0.1s", *shlex.split(join_line(launch))[2:])
    old_pc.wait_for_passes(join, 10)
    (old_pc.directory / "evaluating").touch()
    desktop.slow.unlink()
    expect_success(launch)
    (old_pc.directory / "evaluating").unlink()
    expect_success(join)
    assert_same_model(desktop.result(), old_pc.result())


@pytest.mark.slow
def test_same_command_takes_over_the_run_from_the_copies_on_its_own_machine(desktop: Machine) -> None:
    launch = start_slowly(desktop, "--workers", "2", "--min-workers", "2")
    (desktop.directory / "fail").touch()
    launch.wait_for_output("the other workers continue", WAIT_S)
    (desktop.directory / "fail").unlink()
    again = desktop.launch("--workers", "2", "--min-workers", "2")
    assert launch.wait(WAIT_S) == 1
    desktop.slow.unlink()
    expect_success(again)
    assert desktop.runs == ["run-1"]


@pytest.mark.slow
def test_slow_copy_of_the_script_neither_delays_launch_nor_replaces_its_files(desktop: Machine) -> None:
    script = desktop.directory / "train.py"
    script.write_text(
        script.read_text().replace("optimizer.zero_grad()", "optimizer.zero_grad(); time.sleep(not is_main)")
    )
    expect_success(desktop.launch("--workers", "2", "--min-workers", "2"))
    assert desktop.result()["is_main"]


@pytest.mark.slow
def test_checkpoint_that_cannot_be_written_is_reported_on_the_terminal(desktop: Machine) -> None:
    launch = start_slowly(desktop, "--checkpoint-every", "1s")
    (desktop.directory / ".loscar/run-1/checkpoints").rename(desktop.directory / "moved")
    launch.wait_for_output("warning: no checkpoint could be written", WAIT_S)
    os.killpg(launch.pid, signal.SIGINT)
    launch.wait_for_output("Ctrl+C gives up the steps", WAIT_S)
    os.killpg(launch.pid, signal.SIGINT)
    assert launch.wait(WAIT_S) == 128 + signal.SIGINT
    assert "run-1 has no checkpoint, so its" in launch.err
    assert "Saved" not in launch.err


@pytest.mark.slow
@pytest.mark.parametrize("how", ["closed terminal", "shutdown", "between optimizers", "power failure"])
def test_checkpoints_of_a_large_model_hold_one_step_and_the_run_trains_the_rest(how: str, desktop: Machine) -> None:
    def saved_steps() -> list[int]:
        paths = sorted(desktop.directory.glob(".loscar/run-1/checkpoints/state-*.safetensors"))
        replicas = [read_checkpoint(path).replica for path in paths]
        for replica in replicas:
            assert replica.vector.min() == replica.vector.max() == replica.steps
        return [replica.steps for replica in replicas]

    shutil.copy(ROOT / "tests/harness/scripts/counting_script.py", desktop.directory / "train.py")
    launch = start_slowly(desktop, "--checkpoint-every", "1s", "--keep-checkpoints", "99")
    family = [psutil.Process(launch.pid), *descendants(launch.pid)]
    if how == "closed terminal":
        os.killpg(launch.pid, signal.SIGHUP)
    elif how == "between optimizers":
        (desktop.directory / "signal").touch()
    elif how == "shutdown":
        for process in family:
            process.terminate()
    else:
        wait_until(lambda: any(saved_steps()), "a checkpoint with training", WAIT_S)
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for process in family:
                process.send_signal(number)
    wait_until(lambda: not any(map(alive, family)), "all processes exit", WAIT_S)
    assert saved_steps()[-1] >= 10

    desktop.slow.unlink()
    expect_success(resumed := desktop.launch())
    assert (desktop.directory / "counts.txt").read_text() == str(STEPS)
    assert re.search(r"micro-batches: about \d+ trained$", resumed.err, re.MULTILINE)


@pytest.mark.slow
def test_killed_server_is_restarted(desktop: Machine) -> None:
    launch = start_slowly(desktop)
    find_server(launch).kill()
    launch.wait_for_output("the server was killed", WAIT_S)
    desktop.slow.unlink()
    expect_success(launch)
    assert_same_model(desktop.result())
    assert "Finished" in launch.err


@pytest.mark.slow
def test_edited_script_starts_a_new_run_that_waiting_workers_cannot_join(desktop: Machine, old_pc: Machine) -> None:
    launch, join = start_pair(desktop, old_pc)
    os.killpg(launch.pid, signal.SIGINT)
    assert launch.wait(WAIT_S) == 130
    with (desktop.directory / "train.py").open("a") as script:
        script.write("print('edited')\n")
    edited = start_slowly(desktop)
    assert "Not resuming run-1, because train.py has changed" in edited.err
    join.wait_for_output("To join the new run, press Ctrl+C", WAIT_S)
    desktop.slow.unlink()
    expect_success(edited)
    assert len(desktop.result()["computed"]) == 2 * STEPS


@pytest.mark.slow
def test_each_gpu_gets_a_worker(desktop: Machine, tmp_path: Path) -> None:
    """The machine has no GPU, so a script stands in for `nvidia-smi`, and the workers train on the CPU."""
    nvidia_smi = tmp_path / "nvidia-smi"
    nvidia_smi.write_text("#!/bin/sh\necho GPU-a; echo GPU-b\n")
    nvidia_smi.chmod(0o755)
    launch = desktop.launch("--min-workers", "2", PATH=f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    expect_success(launch)
    (kept_dir,) = desktop.directory.glob(".loscar/files-of-*")
    results = desktop.result("GPU-a"), desktop.result("GPU-b", f".loscar/{kept_dir.name}")
    assert_same_model(*results)
    assert sum(len(result["computed"]) for result in results) <= 2 * STEPS + 4
    assert "never trained" in (desktop.directory / ".loscar/run-1/logs/worker-2.log").read_text()


@pytest.mark.slow
def test_machines_that_train_at_their_own_pace_are_not_seeded(desktop: Machine, old_pc: Machine) -> None:
    launch = desktop.launch("--no-split-work", "--min-workers", "2")
    expect_success(old_pc.join(launch), launch)
    first, second = desktop.result(), old_pc.result()
    assert first["draws"] != second["draws"]
    assert len(first["computed"]) == len(second["computed"]) == 2 * STEPS
    files = desktop.directory / ".loscar/run-1/model.safetensors", old_pc.directory / "loscar-model.safetensors"
    torch.testing.assert_close(*map(load_file, files), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.cold_start
def test_own_seed_wins_and_processes_of_a_pool_draw_different_numbers(desktop: Machine) -> None:
    (desktop.directory / "draw.py").write_text(
        "import multiprocessing, random\n"
        "import numpy as np\n"
        "def draw(): return random.random(), np.random.rand()\n"
        "if __name__ == '__main__':\n"
        "    random.seed(5); np.random.seed(5)\n"
        "    import torch\n"
        "    print(draw() == (random.Random(5).random(), np.random.RandomState(5).rand()))\n"
        "    with multiprocessing.get_context('spawn').Pool(1, maxtasksperchild=1) as pool:\n"
        "        print(len({*pool.apply(draw), *pool.apply(draw)}))\n"
    )
    launch = desktop.launch(command=(sys.executable, "draw.py"))
    launch.wait(WAIT_S)
    assert launch.out.split() == ["True", "4"]


@pytest.mark.slow
@pytest.mark.cold_start
def test_script_may_train_in_a_fork_of_the_process_that_has_imported_pytorch(desktop: Machine) -> None:
    (desktop.directory / "fork.py").write_text(
        "import multiprocessing, runpy, sys\n"
        "import loscar, torch\n"
        "def train():\n"
        "    with loscar.attach():\n"
        "        runpy.run_path('train.py', run_name='__main__')\n"
        "process = multiprocessing.get_context('fork').Process(target=train)\n"
        "process.start(); process.join(); sys.exit(process.exitcode)\n"
    )
    launch = desktop.launch(command=(sys.executable, "fork.py", str(STEPS)))
    expect_success(launch)
    assert "the run's final model is in" in launch.err


@pytest.mark.slow
def test_run_is_saved_although_the_launcher_cannot_write_a_file(desktop: Machine, old_pc: Machine) -> None:
    launch, _ = start_pair(desktop, old_pc)
    (desktop.directory / ".loscar/run-1/main-worker-vacant").symlink_to("missing/file")
    next(child for child in descendants(launch.pid) if child.pid != find_server(launch).pid).kill()
    assert launch.wait(WAIT_S) == ResourceError.exit_code
    assert "main-worker-vacant" in launch.err
    assert list(desktop.directory.glob(".loscar/run-1/checkpoints/state-*"))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "a training command is missing"),
        (("--max-steps", "5", "--", "true"), "--max-steps needs --no-split-work"),
        (("--run-name", "../up", "--", "true"), "--run-name must consist of"),
        (("--workers", "0", "--", "true"), "--workers must be at least 1"),
        pytest.param(("--density", "7", "--", "true"), "--density", marks=pytest.mark.slow),
        (("--", "pyton", "train.py"), "pyton: no such program"),
        pytest.param(("--", "true"), "no PyTorch optimizer has taken a step", marks=pytest.mark.slow),
    ],
)
def test_bad_input_is_explained_and_leaves_no_run(arguments: tuple[str, ...], message: str, desktop: Machine) -> None:
    launch = desktop.loscar("launch", *LOOPBACK, *arguments)
    assert launch.wait() == ConfigError.exit_code
    assert message in launch.err
    assert "Traceback" not in launch.err
    assert not list(desktop.directory.glob(".loscar/run-*"))


@pytest.mark.slow
def test_second_launch_in_a_busy_directory_or_on_a_busy_port_is_refused(desktop: Machine, old_pc: Machine) -> None:
    launch = start_slowly(desktop)
    second = desktop.launch()
    assert second.wait() == ConfigError.exit_code
    assert "another `loscar launch` is running" in second.err

    address = re.findall(r"loscar://([^/]+)/", launch.wait_for_join_url(WAIT_S))[0]
    third = old_pc.launch("--listen", address)
    assert third.wait() == PortInUseError.exit_code
    assert old_pc.runs == []


def test_join_does_not_start_the_command_without_a_server(desktop: Machine) -> None:
    join = desktop.loscar("join", "127.0.0.1:1", "--connect-timeout", "0", "--", "touch", "started")
    assert join.wait() == ConnectError.exit_code
    assert not (desktop.directory / "started").exists()


@pytest.mark.slow
def test_extra_buffers_and_metadata_reach_the_script_and_the_printed_join_command(desktop: Machine) -> None:
    launch = desktop.launch("--extra-buffers", "queue,scale", "--metadata", "fold=")
    assert " --extra-buffers queue,scale --metadata fold= -- " in join_line(launch)
    assert launch.wait(WAIT_S) == ConfigError.exit_code
    assert "the model has no buffer 'queue' to average" in launch.err


@pytest.mark.slow
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_script_starts_beside_the_server_and_waits_for_it(desktop: Machine, is_interrupted: bool) -> None:
    """The server's start hangs in this test. Signals reach only the shell around the script."""
    hold, started = desktop.directory / "hold", desktop.directory / "started"
    hold.touch()
    (desktop.directory / "sitecustomize.py").write_text(
        "import os, sys, time\nwhile 'server' in sys.orig_argv and os.path.exists('hold'):\n    time.sleep(0.01)\n"
    )
    script = desktop.directory / "train.py"
    (desktop.directory / "first.py").write_text(f"open('started', 'w').close()\nexec(open({str(script)!r}).read())\n")
    command = "sh", "-c", f"{shlex.quote(sys.executable)} first.py 20; exit $?"
    launch = desktop.launch(command=command, PYTHONPATH=str(desktop.directory))
    wait_until(started.exists, "the start of the script", WAIT_S)
    children = descendants(launch.popen.pid)
    if is_interrupted:
        launch.popen.send_signal(signal.SIGTERM)
        assert launch.popen.wait(WAIT_S) == 128 + signal.SIGTERM
    hold.unlink()
    wait_until(lambda: not any(map(alive, children)), "the end of the script and the server", WAIT_S)
    assert (desktop.directory / "progress").exists() != is_interrupted
    assert (launch.wait(WAIT_S) == 0) != is_interrupted, launch.err
    assert "Traceback" not in launch.err


@pytest.mark.slow
def test_script_that_fails_after_training_loses_no_file_in_its_next_start(desktop: Machine) -> None:
    script = desktop.directory / "train.py"
    first_line = "open('log.txt', 'w').close()\n"
    last_lines = "if not Path('fixed').exists():\n    Path('log.txt').write_text('true curve')\n    sys.exit(1)\n"
    script.write_text(first_line + script.read_text() + last_lines)
    assert desktop.launch().wait(WAIT_S) == 1
    (desktop.directory / "fixed").touch()
    expect_success(resumed := desktop.launch())
    assert "start anew" not in resumed.err
    (copies,) = re.findall(r"copies are in (.*)", resumed.err)
    assert Path(copies, "log.txt").read_text() == "true curve"
    assert not list(desktop.directory.glob(".loscar/run-1/state-*/*.pt"))


@pytest.mark.slow
def test_secret_arguments_reach_no_message_and_no_file(desktop: Machine) -> None:
    script = desktop.directory / "train.py"
    quiet_failure = "sys.stderr = None; raise RuntimeError(sys.argv, os.environ['API_KEY'])"
    script.write_text(script.read_text().replace('raise RuntimeError("the script has a bug")', quiet_failure))
    desktop.slow.touch()
    first = desktop.launch(command=("env", "API_KEY=s3cret-one", *COMMAND, "--hf_token", "s3cret-two"))
    desktop.wait_for_passes(first, 4)
    (desktop.directory / "fail").touch()
    assert first.wait(WAIT_S) == 1
    second = desktop.launch(command=("false",))
    second.wait(WAIT_S)
    assert "loscar join" not in second.err, "nobody is invited to a script that has failed"
    files = b"".join(path.read_bytes() for path in desktop.directory.glob(".loscar/**/*") if path.is_file())
    assert b"RuntimeError" in files
    for text in (first.err, second.err, files.decode(errors="replace")):
        assert "--hf_token" in text
        assert "s3cret" not in text


@pytest.mark.slow
def test_workers_train_behind_the_links_that_their_commands_emulate(processes: Processes, tmp_path: Path) -> None:
    first, second = Machine(processes, tmp_path / "first"), Machine(processes, tmp_path / "second")
    invalid = first.launch("--link", "loss=1")
    assert invalid.wait(WAIT_S) == ConfigError.exit_code
    assert "must be a percentage" in invalid.err
    assert not (first.directory / ".loscar").exists()

    launch = first.launch("--link", "50ms", "--name", "near", "--min-workers", "2")
    join = second.loscar("join", "--link", "200ms,loss=1%", "--name", "far", *shlex.split(join_line(launch))[2:])
    assert (launch.wait(WAIT_S), join.wait(WAIT_S)) == (0, 0), launch.err + join.err
    members = [member for status in read_statuses(first.directory / ".loscar/run-1") for member in status.members]
    for name, rtt_s in ("near", 0.05), ("far", 0.2):
        assert min(member.rtt_s for member in members if member.name == name and member.rtt_s) > 0.9 * rtt_s


@pytest.mark.slow
@pytest.mark.parametrize("options", [pytest.param((), marks=pytest.mark.ci), ("--keep-checkpoints", "10")])
def test_finished_run_keeps_only_its_last_checkpoint_by_default(desktop: Machine, options: tuple[str, ...]) -> None:
    launch = desktop.launch(*options)
    assert launch.wait(WAIT_S) == 0, launch.err
    *earlier, last = sorted((desktop.directory / ".loscar/run-1/checkpoints").glob("state-*"))
    assert read_checkpoint(last).finish_reason
    assert bool(earlier) == bool(options)
