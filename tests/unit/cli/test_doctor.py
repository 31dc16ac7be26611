"""Tests of `loscar doctor`: the outcomes of each check, and the exit status, which is that of the first failure."""

from __future__ import annotations

import errno
import importlib.util
import json
import socket
from collections.abc import Callable, Iterator
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest

from loscar_cli.main import main
from loscar_core import PROTOCOL_VERSION
from loscar_core.errors import ConfigError, all_errors
from loscar_lab.commands import doctor
from loscar_lab.commands.doctor import CheckWarning
from loscar_proto.rpc.errors import TLS_HINT, UNTRUSTED_HINT
from tests.harness.networks.certificates import make_certificates
from tests.harness.processes.commands import Processes, token_flags

EXTRA_HINTS = ["give an address of this machine, or 0.0.0.0 for all interfaces", TLS_HINT, UNTRUSTED_HINT]
LOOPBACK_HINT = (
    "no join URL was given, and {} is this machine: check that the server runs here. If it runs on another machine, "
    "pass its join URL, which `loscar launch` prints there, or set LOSCAR_JOIN"
)
RunCheck = Callable[..., dict[str, Any]]


@pytest.fixture
def run_check(capsys: pytest.CaptureFixture[str]) -> RunCheck:
    """Return a function that runs `loscar doctor --json`, validates the output and returns the named finding."""

    def run(check: str, *arguments: object) -> dict[str, Any]:
        argv = ["doctor", *(str(a) for a in arguments)]
        status = main([*argv, "--json"])
        findings = json.loads(capsys.readouterr().out)
        finding: dict[str, Any] = next(f for f in findings if f["check"] == check)
        first = next((f["exit_code"] for f in findings if f["state"] == "failed"), 0)
        assert status == first
        for entry in findings:
            assert entry.keys() == {"check", "state", "text", "exit_code"}
            assert (entry["state"] == "failed") == (entry["exit_code"] != 0)
            assert entry["state"] in ("ok", "warning", "failed")
        if finding["state"] == "failed":
            hints = [e.hint for e in all_errors() if e.exit_code == finding["exit_code"]] + EXTRA_HINTS
            hints += map(LOOPBACK_HINT.format, arguments[:1])
            assert any(finding["text"].endswith("; " + hint) for hint in hints), f"no hint: {finding}"
        return finding

    return run


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("pki")
    make_certificates(directory / "good", ["127.0.0.1"])
    make_certificates(directory / "other", ["127.0.0.1"])
    return directory


def test_installed_versions_are_listed_and_ok(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[1].rstrip(":") for line in lines] == ["loscar", "packages", "torch", "server"]
    assert all(line.startswith("ok       ") for line in lines[:3])
    assert f"grpcio {metadata.version('grpcio')}" in lines[1]


def test_outdated_or_missing_package_is_named(run_check: RunCheck, monkeypatch: pytest.MonkeyPatch) -> None:
    versions = {"numpy": "2.0.0rc1", "protobuf": "6.30.0"}
    real = metadata.version
    monkeypatch.setattr(metadata, "version", lambda name: versions.get(name) or real(name))
    assert run_check("packages")["state"] == "ok"
    versions["grpcio"] = "1.72.0"
    old = run_check("packages")
    assert old["exit_code"] == 6
    assert "grpcio 1.72.0: at least 1.72.1 is needed" in old["text"]

    def missing(name: str) -> str:
        raise metadata.PackageNotFoundError(name)

    monkeypatch.setattr(metadata, "version", missing)
    with pytest.raises(ConfigError, match=r"^aiohttp is not installed"):
        doctor.check_packages()
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(CheckWarning, match=r"pip install '\.\[worker\]'"):
        doctor.check_torch()


@pytest.fixture
def taken_port() -> Iterator[int]:
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        holder.listen()
        yield holder.getsockname()[1]


def test_listen_check_reports_unusable_addresses(run_check: RunCheck, taken_port: int) -> None:
    assert run_check("listen", "--listen", "127.0.0.1:0")["state"] == "ok"
    finding = run_check("listen", "--listen", f"127.0.0.1:{taken_port}")
    assert finding["exit_code"] == 10
    assert f"cannot listen on 127.0.0.1:{taken_port}: Address already in use" in finding["text"]
    elsewhere = run_check("listen", "--listen", "192.0.2.1:5000")
    assert elsewhere["exit_code"] == 10
    assert "Cannot assign requested address" in elsewhere["text"]
    assert run_check("listen", "--listen", "nonsense")["exit_code"] == 3


@pytest.mark.slow
def test_server_check_reports_status_or_cause_of_failure(
    run_check: RunCheck, processes: Processes, pki: Path, taken_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = pki / "good"
    pair = ["--tls-cert", str(good / "server.pem"), "--tls-key", str(good / "server-key.pem")]
    server = processes.server(*token_flags("right"), *pair)
    server_flags = [server.address, "--tls-ca", good / "ca.pem"]
    finding = run_check("server", *server_flags, *token_flags("right"))
    assert finding["state"] == "ok"
    assert f"run {server.run_id[:8]}, waiting, round 0, 0 workers" in finding["text"]
    for flags, code, message in (
        ([*server_flags, *token_flags("wrong")], 11, "wrong token"),
        (server_flags, 11, "requires a token"),
        (
            [server.address, "--tls-ca", pki / "other" / "ca.pem"],
            11,
            "is not trusted by --tls-ca or the join URL",
        ),
        ([server.address], 4, "it may require TLS"),
        (["127.0.0.1:1"], 4, "Connection refused"),
        (["no-such-host.invalid:1"], 4, "the host name cannot be resolved"),
        (["nonsense"], 3, "expected HOST:PORT"),
    ):
        finding = run_check("server", *flags)
        assert finding["exit_code"] == code, finding
        assert message in finding["text"]
    monkeypatch.setattr("loscar_proto.rpc.admin_client.CALL_TIMEOUT_S", 0.5)
    silent = run_check("server", f"127.0.0.1:{taken_port}")
    assert silent["exit_code"] == 4
    monkeypatch.setattr(doctor, "PROTOCOL_VERSION", 99)
    other = run_check("server", *server_flags, *token_flags("right"))
    assert other["exit_code"] == 6
    assert f"uses protocol {PROTOCOL_VERSION}, but this client uses 99" in other["text"]


def test_task_and_output_directory_checks(run_check: RunCheck, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (
        "300 training samples, 100 for testing"
        in run_check("task", "--task", "tests.harness.scripts.tiny_task:Tiny")["text"]
    )
    assert run_check("task", "--task", "nothing")["exit_code"] == 8
    assert run_check("task", "--task", "a9a", "--data-dir", tmp_path)["exit_code"] == 9
    finding = run_check("out", "--output", tmp_path / "new" / "folder")
    assert finding["state"] in ("ok", "warning")
    assert finding["text"].startswith(f"{tmp_path} can be written, ")
    assert list(tmp_path.iterdir()) == []
    (tmp_path / "file").write_text("")
    assert run_check("out", "--output", tmp_path / "file" / "x")["exit_code"] == 3

    def full(path: Path, data: bytes) -> int:
        path.touch()
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "write_bytes", full)
        finding = run_check("out", "--output", tmp_path)
    assert finding["exit_code"] == 21
    assert f"{tmp_path} cannot be written: No space left on device" in finding["text"]
    assert [p.name for p in tmp_path.iterdir()] == ["file"], "the probe file must be removed"
    monkeypatch.setattr(doctor, "MIN_FREE_DISK_BYTES", 1 << 62)
    assert run_check("out", "--output", tmp_path)["state"] == "warning"


def test_exit_status_is_that_of_first_failure(
    capsys: pytest.CaptureFixture[str], taken_port: int, tmp_path: Path
) -> None:
    flags = ["--listen", f"127.0.0.1:{taken_port}", "127.0.0.1:1", "--task", "nothing"]
    assert main(["doctor", *flags]) == 10
    states = [line.split()[0] for line in capsys.readouterr().out.splitlines()]
    assert states.count("failed") == 3
