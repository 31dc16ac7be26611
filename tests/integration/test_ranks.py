"""Tests of several ranks that form one worker, with Gloo on the CPU."""

from __future__ import annotations

import re
import sys
import zlib
from dataclasses import fields
from pathlib import Path

import psutil
import pytest

import loscar
from loscar.session import Session
from tests.harness.paths import ROOT, SCRIPTS
from tests.harness.processes.commands import Process, Processes, descendants, status_of, wait_until
from tests.harness.scripts import opposing_script
from tests.harness.scripts.rank_script import model_of

pytestmark = pytest.mark.timeout(200)

SERVER_FLAGS = ["--density", "0.3", "--local-steps", "2", "--overlap-steps", "1"]
WAIT_S = 100.0


def start_ranks(processes: Processes, tmp_path: Path, scenario: str, server: str) -> list[Process]:
    """Start the two ranks of one worker."""
    script, store = str(SCRIPTS / "rank_script.py"), str(tmp_path / scenario)
    return [processes.python(script, scenario, server, RANK=str(rank), LOSCAR_STORE=store) for rank in range(2)]


@pytest.mark.ci
@pytest.mark.slow
def test_two_groups_and_a_single_worker_end_in_one_model(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--min-workers", "3", "--rounds", "8")
    started = [
        p
        for scenario in ("wrap_first", "join_first")
        for p in start_ranks(processes, tmp_path, scenario, server.address)
    ]
    with loscar.join(server.address, model_of(9)) as session:
        while not session.finished:
            session.step()
    for process in started:
        assert process.wait(WAIT_S) == 0, process.err
        assert int(process.out) == zlib.crc32(session.copy_local_values().tobytes())


@pytest.mark.ci
@pytest.mark.slow
def test_ranks_with_uneven_inputs_end_with_the_final_model(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--min-workers", "1", "--max-steps", "10")
    started = start_ranks(processes, tmp_path, "uneven", server.address)
    assert [process.wait(WAIT_S) for process in started] == [0, 0], started[0].err + started[1].err
    assert started[0].out == started[1].out


@pytest.mark.slow
def test_uneven_inputs_are_refused_if_the_ranks_split_work(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--min-workers", "1", "--split-work")
    started = start_ranks(processes, tmp_path, "uneven_split", server.address)
    assert all(process.wait(WAIT_S) for process in started)
    assert "but one has run out of inputs" in started[1].err


@pytest.mark.slow
def test_errors_are_raised_on_all_ranks(processes: Processes, tmp_path: Path) -> None:
    server = processes.server(*SERVER_FLAGS, "--min-workers", "1", "--rounds", "100000")
    for process in start_ranks(processes, tmp_path, "errors", server.address):
        assert process.wait(WAIT_S) == 0, process.err


@pytest.mark.slow
def test_two_ranks_take_the_steps_of_mixvr_and_have_metrics(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--method", "mixvr:budget=4,sync_fraction=0.5", "--min-workers", "1", "--rounds", "10")
    started = start_ranks(processes, tmp_path, "mixvr", server.address)
    assert [process.wait(WAIT_S) for process in started] == [0, 0], started[0].err + started[1].err
    assert started[0].out == started[1].out


@pytest.mark.slow
def test_all_ranks_apply_the_drift_correction(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--drift-correction", "--min-workers", "2")
    processes.loscar("join", server.address, "--", sys.executable, opposing_script.__file__, "-1", cwd=tmp_path)
    for process in start_ranks(processes, tmp_path, "corrected", server.address):
        assert process.wait(WAIT_S) == 0, process.err


def test_every_session_property_is_available_on_all_ranks() -> None:
    public = {name for name, value in vars(Session).items() if isinstance(value, property) and name[0] != "_"}
    # Each rank closes its own session, so it needs no status to know that.
    assert public - {"status", "closed"} <= {field.name for field in fields(loscar.SessionStatus)}


def test_several_ranks_need_no_subclass_of_session() -> None:
    assert Session.__subclasses__() == []


def test_torchrun_without_a_process_group_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "a run")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(loscar.ConfigError, match="there is no process group"):
        loscar.join("127.0.0.1:1", model_of(0))


def torchrun(processes: Processes, script: Path, *arguments: str) -> Process:
    """Start two ranks with torchrun, which restarts them at most once."""
    flags = ["--standalone", "--nproc-per-node", "2", "--max-restarts", "1", "--monitor-interval", "0.1"]
    command = ["-m", "torch.distributed.run", *flags, str(script), *arguments]
    return processes.python(*command, TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1")


@pytest.mark.slow
def test_worker_rejoins_after_torchrun_restarts_a_killed_rank(processes: Processes) -> None:
    """Both ranks of examples/ddp.py restart and join as one worker."""
    script = ROOT / "examples" / "ddp.py"
    server = processes.server(*SERVER_FLAGS, "--min-workers", "1")
    run = torchrun(processes, script, server.address)

    def ranks_after(round_: int) -> dict[str, psutil.Process]:
        """Wait for a round after `round_` and return the processes by rank."""
        wait_until(lambda: status_of(server.address).round > round_, "rounds advance", WAIT_S)
        return {p.environ()["RANK"]: p for p in descendants(run.pid) if "RANK" in p.environ()}

    first = ranks_after(0)
    first["1"].kill()
    psutil.wait_procs(first.values(), WAIT_S)
    restarted = ranks_after(status_of(server.address).round + 1)
    assert restarted.keys() == first.keys() == {"0", "1"}
    server.end_run()
    assert run.wait(WAIT_S) == 0, run.err
    assert run.out.count("the run is over") == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("framework", "end"),
    [("lightning", ["--rounds", "10"]), ("lightning", []), ("huggingface", ["--rounds", "10"])],
    ids=["lightning", "lightning without an end", "huggingface"],
)
def test_a_trainer_of_two_processes_is_one_worker(
    processes: Processes, tmp_path: Path, framework: str, end: list[str]
) -> None:
    pytest.importorskip({"huggingface": "accelerate"}.get(framework, framework))
    server = processes.server(*SERVER_FLAGS, "--min-workers", "1", *end)
    script = SCRIPTS / "trainer_script.py"
    run = torchrun(processes, script, framework, server.address, str(tmp_path / "saved"))
    assert run.wait(WAIT_S) == 0, run.err
    models = dict(re.findall(r"rank (\d) has (\d+)", run.out))
    assert models.keys() == {"0", "1"}
    assert models["0"] == models["1"]
    assert {d.name for d in status_of(server.address).departures} == {"several"}
    assert list((tmp_path / "saved").iterdir()), "no checkpoint"
