"""Tests the copy that a second host takes of a run, with both workspaces on this machine."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from loscar_cli.hosts.remote.workspace import COPY_KEY_VARIABLE, Manifest, Workspace, list_files, write_json
from loscar_cli.hosts.run_copy import CopyKeeper
from loscar_core.errors import AuthenticationError
from loscar_proto.rpc.address import parse_server
from tests.harness.processes.commands import Processes, wait_until
from tests.harness.scripts.sweep_project import count_passes, write_project

WAIT_S = 100


def test_only_the_host_with_the_key_gets_whole_files_and_each_only_once(processes: Processes, tmp_path: Path) -> None:
    main, second = Workspace(tmp_path / "main"), Workspace(tmp_path / "second")
    write_project(main.project)
    main.job.mkdir()
    write_json(main.manifest, vars(Manifest(baseline=list_files(main.project))))
    (main.root / "slow-0.01").write_bytes(bytes(10))
    script = "import os\nhalf = open('half.pt', 'w')\nos.symlink('whole.pt', 'best.pt')\n"
    script += "open('whole.pt', 'wb').write(os.urandom(1 << 20))\nfrom common import *\ntrain('0.01', 0.01)"
    options = "--listen=127.0.0.1:0", "--dashboard=127.0.0.1:0", "--checkpoint-every=1s", f"--output={main.runs}"
    launch = processes.loscar(
        *("launch", *options, f"--copied-workspace={main.root}", "--", sys.executable, "-c", script),
        cwd=main.project,
        **{COPY_KEY_VARIABLE: "key"},
    )
    server = parse_server(launch.wait_for_join_url(WAIT_S))
    wait_until(lambda: count_passes(main.project, "0.01") > 2, "the script trains", WAIT_S)

    def renew(key: str) -> bool:
        return asyncio.run(CopyKeeper(server, key, second.copies / "run-1").renew())

    with pytest.raises(AuthenticationError):
        renew("guess")
    wait_until(lambda: renew("key"), "the run has a checkpoint", WAIT_S)
    first = second.find_copy("run-1")
    assert sorted(list_files(first / "project")) == ["best.pt", "out/0.01.csv", "whole.pt"]
    assert (first / "project/best.pt").read_bytes() == (main.project / "whole.pt").read_bytes()
    assert len(list(first.glob("run/checkpoints/*"))) == 1

    inode = (first / "project/whole.pt").stat().st_ino
    assert renew("key")
    assert not first.exists()
    assert (second.find_copy("run-1") / "project/whole.pt").stat().st_ino == inode
