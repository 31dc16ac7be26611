"""Tests a server and a worker that can reach each other only through a real SSH relay."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Processes, free_address

SSHD = shutil.which("sshd", path="/usr/sbin:/usr/local/sbin:/usr/bin")


@pytest.mark.long
@pytest.mark.skipif(SSHD is None, reason="no SSH server here (Debian: apt-get install openssh-server)")
def test_worker_joins_through_an_ssh_relay(processes: Processes, tmp_path: Path) -> None:
    relay, outside = free_address(), free_address()
    for key in ("host", "mine"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / key], check=True)
    host, _, port = relay.partition(":")
    settings = f"""
        ListenAddress {host}
        Port {port}
        HostKey {tmp_path}/host
        AuthorizedKeysFile {tmp_path}/mine.pub
        StrictModes no
        UsePAM no
        PidFile none
        GatewayPorts clientspecified
    """
    (tmp_path / "sshd_config").write_text(settings)
    if os.geteuid() == 0:  # As root, sshd needs this directory, which is normally created at boot.
        Path("/run/sshd").mkdir(exist_ok=True)
    processes.shell(f"{SSHD} -D -e -f {tmp_path}/sshd_config").wait_for_output("Server listening")
    server = processes.server(
        "--min-workers", "1", "--rounds", "5", "--advertise", outside, "--checkpoint-dir", str(tmp_path)
    )
    known = "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o ExitOnForwardFailure=yes"
    tunnel = f"ssh -v -N {known} -i {tmp_path}/mine -p {port} -R {outside}:{server.address} {host}"
    processes.shell(tunnel).wait_for_output("remote forward success")
    join_url = json.loads(server.out)["join"]
    assert outside in join_url
    assert server.address not in join_url
    worker = processes.loscar("join", join_url, "--task", "tiny_task:Tiny", cwd=SCRIPTS)
    assert worker.wait() == 0, worker.err
