"""Continues the stored runs whose main worker is a host, with real SSH servers."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from loscar_proto.formats.version import FORMAT_FILE, FORMAT_VERSION
from tests.harness.networks import ssh_hosts
from tests.harness.networks.ssh_hosts import SshHosts
from tests.harness.processes.commands import Processes
from tests.harness.stored_formats import LAUNCH_FORMATS, read_tree, unpack

WAIT_S = 400.0
COMMAND = "--hosts gpu1 --main-worker gpu1 -- python train.py"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * WAIT_S, method="signal")]


@pytest.fixture
def hosts(tmp_path: Path, processes: Processes) -> Iterator[SshHosts]:
    if not ssh_hosts.is_supported():
        pytest.skip("these tests need root, sshd, rsync, iproute2 and nftables")
    with ssh_hosts.running_hosts(tmp_path, processes) as machines:
        yield machines


def restore(hosts: SshHosts, version: int) -> None:
    unpack(version, "laptop", hosts.laptop.home)
    unpack(version, "gpu1", hosts.gpu1.home)
    hosts.gpu1.own_home()


def assert_continued(hosts: SshHosts, arguments: str, tolerance: float = 1e-4) -> None:
    launch = hosts.launch(arguments)
    assert launch.wait(WAIT_S) == 0, launch.err
    assert "continuing at step 25 with the optimizer's state of step 25" in launch.err
    assert "in the way" not in launch.err
    expected = load_file(hosts.laptop.home / "local/.loscar/run-1/model.safetensors")
    actual = torch.load(hosts.project / "model.pt")
    torch.testing.assert_close(actual["3.weight"], expected["3.weight"], rtol=0, atol=tolerance)


@pytest.mark.parametrize("version", [pytest.param(LAUNCH_FORMATS[0], marks=pytest.mark.ci), *LAUNCH_FORMATS[1:]])
def test_paused_run_continues_on_its_main_host(version: int, hosts: SshHosts) -> None:
    restore(hosts, version)
    first_epoch = (hosts.project / "epoch-0.pt").read_bytes()
    # Format 2 has had the server on the laptop, so its checkpoint is 0.004 away from the model of a lone machine.
    assert_continued(hosts, COMMAND, tolerance=5e-3 if version == 2 else 1e-4)
    assert (hosts.project / "epoch-0.pt").read_bytes() == first_epoch
    assert (hosts.gpu1.workspace / FORMAT_FILE).read_text() == f"{FORMAT_VERSION}\n"


def test_run_of_this_machine_moves_to_a_main_host_with_its_optimizer(hosts: SshHosts) -> None:
    unpack(FORMAT_VERSION, "laptop", hosts.laptop.home)
    hosts.project.rename(hosts.project.with_name("unused"))
    unpack(FORMAT_VERSION, "laptop/local", hosts.project)
    assert_continued(hosts, f"--run-name run-2 {COMMAND}")


@pytest.mark.parametrize(
    ("file", "content", "cause"),
    [
        (FORMAT_FILE, str(FORMAT_VERSION + 1), "from a newer release"),
        ("last-launch.json", '{"run', "last-launch.json is damaged"),
        ("runs/run-1/checkpoints/state-*", "torn", "no earlier one is intact"),
    ],
)
def test_unusable_file_on_a_host_is_refused_and_kept(file: str, content: str, cause: str, hosts: SshHosts) -> None:
    restore(hosts, FORMAT_VERSION)
    for path in list(hosts.gpu1.workspace.glob(file)):
        path.write_text(content)
    before = read_tree(hosts.gpu1.workspace / "runs")
    launch = hosts.launch(COMMAND)
    assert launch.wait(WAIT_S) != 0
    assert cause in launch.err
    assert read_tree(hosts.gpu1.workspace / "runs") == before
