"""Manages detached runs by their names, against real SSH servers."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from loscar_core.errors import ConfigError, ConnectError, WorkerFailedError
from tests.harness.networks import ssh_hosts
from tests.harness.networks.ssh_hosts import Machine, SshHosts
from tests.harness.processes.commands import Processes, wait_until
from tests.harness.scripts.sweep_project import RATES, count_passes, write_project

WAIT_S = 400.0

pytestmark = [pytest.mark.slow, pytest.mark.timeout(4 * WAIT_S, method="signal")]

DETACHED = "launch --hosts gpu1,box --main-worker gpu1 --detach --checkpoint-every 2s"


@pytest.fixture
def hosts(tmp_path: Path, processes: Processes) -> Iterator[SshHosts]:
    if not ssh_hosts.is_supported():
        pytest.skip("these tests need root, sshd, rsync, iproute2 and nftables")
    with ssh_hosts.running_hosts(tmp_path, processes) as machines:
        write_project(machines.project)
        (machines.project / ".gitignore").write_text("out/\n*.csv\n*.txt\n")
        yield machines


def loscar(hosts: SshHosts, arguments: str, status: int = 0) -> str:
    process = hosts.loscar(arguments)
    assert process.wait(WAIT_S) == status, process.out + process.err
    return process.out if "--json" in arguments else process.out + process.err


def list_states(hosts: SshHosts) -> dict[str, str]:
    return {entry["name"]: entry["state"] for entry in json.loads(loscar(hosts, "runs --json"))}


def set_speed(rate: str, *machines: Machine, is_slow: bool) -> None:
    for machine in machines:
        (machine.workspace / f"slow-{rate}").unlink(missing_ok=True)
        if is_slow:
            (machine.workspace / f"slow-{rate}").write_bytes(bytes(30))


def wait_for_end(host: Machine) -> None:
    wait_until(lambda: not host.list_user_processes(), "the job ends", WAIT_S)


def assert_final_model(hosts: SshHosts, rate: str, run_dir: str) -> None:
    final = load_file(hosts.project / ".loscar" / run_dir / "model.safetensors")
    torch.testing.assert_close(dict(torch.load(hosts.project / f"out/{rate}.pt")), final, rtol=0, atol=0)


def test_week_with_a_sweep_that_loses_its_main_host(hosts: SshHosts) -> None:
    gpu1, box, project = hosts.gpu1, hosts.box, hosts.project
    launch = hosts.loscar(f"{DETACHED} --min-workers 2 -- bash sweep.sh")
    wait_until(lambda: all(any(host.home.glob(".cache/*/*/job")) for host in (gpu1, box)), "the jobs start", WAIT_S)
    set_speed("0.01", gpu1, box, is_slow=True)
    assert launch.wait(WAIT_S) == 0, launch.err
    assert "Dashboard" not in launch.err
    assert "run-1 is still going on" in loscar(hosts, f"{DETACHED} -- python folds.py", ConfigError.exit_code)

    # A look from the laptop.
    wait_until(lambda: count_passes(box.workspace / "project", "0.01") > 2, "the second training begins", WAIT_S)
    assert list_states(hosts) == {"run-1/1": "finished", "run-1/2": "running"}
    assert "run-1/2" in loscar(hosts, "status run-1")
    assert "run-1/1 has finished at step 80" in loscar(hosts, "status run-1/1")
    assert "joined run run-1/2" in loscar(hosts, "logs run-1 box")
    assert "into the project: log-0.001.txt" in loscar(hosts, "fetch run-1")
    assert_final_model(hosts, "0.001", "run-1")
    first = {path: path.read_bytes() for path in project.glob("out/0.001.*")}
    assert [host["jobs"][0]["run"] for host in json.loads(loscar(hosts, "hosts --json"))] == ["run-1", "run-1"]
    assert "not fetched" in loscar(hosts, "rm --yes run-1", ConfigError.exit_code)
    assert "nothing to free" in loscar(hosts, "clean --yes")

    # The laptop loses its way to the main host, and then that host is lost for good.
    wait_until(lambda: any(box.workspace.glob("copies/run-1/[0-9]*/run/2/checkpoints/*")), "box has a copy", WAIT_S)
    gpu1.run_as_root("pkill -x sshd")
    assert "still going on there" in loscar(hosts, "resume run-1", ConnectError.exit_code)
    gpu1.kill_user_processes()
    subprocess.run(["rm", "-r", gpu1.workspace], check=True)
    assert list_states(hosts) == {"run-1/1": "finished", "run-1/2": "unknown"}
    assert "box has a copy of run-1/2" in loscar(hosts, "resume run-1")
    set_speed("0.01", box, is_slow=False)
    wait_for_end(box)
    assert "finished, not fetched" in loscar(hosts, "runs")
    assert "nothing to stop" in loscar(hosts, "stop")
    assert "run-1/3 has finished" in loscar(hosts, "fetch")

    assert {path: path.read_bytes() for path in first} == first
    assert [line.split(",")[0] for line in (project / "results.csv").read_text().splitlines()] == list(RATES)
    for rate, run_dir in zip(RATES, ("run-1", "run-1/2", "run-1/3"), strict=True):
        assert_final_model(hosts, rate, run_dir)

    # More epochs for the best setting, a comparison, and cleaning up.
    more = "--run-name best --init-from .loscar/run-1/3/model.safetensors -- python train.py --lr 0.02"
    loscar(hosts, f"launch --hosts box --main-worker box {more}")
    runs = json.loads(loscar(hosts, "runs --json"))
    assert runs[3]["loss"] < runs[1]["loss"]
    assert "comparison of 4 runs" in loscar(hosts, "report run-1 best")
    assert "gpu1 is left out" in loscar(hosts, "clean --yes")
    assert not (box.workspace / "environment").exists()
    loscar(hosts, "rm --yes run-1 best")
    assert not list_states(hosts)
    assert not [*box.workspace.glob("runs/*/"), *box.workspace.glob("copies/*")]
    assert [host["is_reachable"] for host in json.loads(loscar(hosts, "hosts --json"))] == [False, True]


def test_detached_run_is_paused_resumed_and_attached_by_its_name(hosts: SshHosts) -> None:
    script = hosts.project / "common.py"
    script.write_text(script.read_text().replace("epochs=4", "epochs=4000"))
    loscar(hosts, f"{DETACHED} --output runs --run-name night -- python train.py --lr 0.01")
    workspace = hosts.gpu1.workspace

    # With another --output, the launch has its own workspace, as another project would.
    refused = loscar(hosts, f"{DETACHED} -- python folds.py", WorkerFailedError.exit_code)
    assert "gpu1: run night of the project my_project is still going on there" in refused
    output = loscar(hosts, "pause night --output runs")
    assert "night is paused at step" in output
    assert "never trained" not in output
    assert (hosts.project / "out/0.01.csv").exists()
    wait_for_end(hosts.gpu1), wait_for_end(hosts.box)
    assert "`loscar resume night --output=runs` continues it" in loscar(hosts, "status --output runs")

    assert "night now runs on gpu1, box" in loscar(hosts, "resume --output runs")
    attached = hosts.loscar("attach night --output runs")
    attached.wait_for_output("Dashboard:", WAIT_S)
    assert "night is paused" in loscar(hosts, "pause --output runs")
    assert attached.wait(WAIT_S) == 130

    loscar(hosts, "resume night --output runs")
    loscar(hosts, "rm night --force --yes --output runs")
    wait_for_end(hosts.gpu1), wait_for_end(hosts.box)
    assert not (hosts.project / "runs/night").exists()
    assert not (workspace / "runs/night").exists()
