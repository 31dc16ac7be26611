"""`loscar doctor`: every check, well and unwell; the exit status is that of the first thing that is wrong."""

from __future__ import annotations

import errno
import importlib.util
import json
import shutil
import socket
from collections.abc import Callable, Iterator
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest
from certificates import make_certificates
from processes import Processes

from loscar_cli.commands import doctor
from loscar_cli.commands.doctor import CheckWarning, check_certificate
from loscar_cli.main import main
from loscar_core import PROTOCOL_VERSION
from loscar_core.errors import ConfigError, all_errors
from loscar_proto.rpc.errors import TLS_HINT

OWN_HINTS = ["give an address of this machine, or 0.0.0.0 for all interfaces", TLS_HINT]
Examine = Callable[..., dict[str, Any]]


@pytest.fixture
def examine(capsys: pytest.CaptureFixture[str]) -> Examine:
    """Runs the command for one check; gives what it found, which must be told the same way with and without --json."""

    def run(check: str, *arguments: object) -> dict[str, Any]:
        words = ["doctor", *(str(a) for a in arguments)]
        status = main([*words, "--json"])
        findings = json.loads(capsys.readouterr().out)
        found: dict[str, Any] = next(f for f in findings if f["check"] == check)
        first = next((f["exit_code"] for f in findings if f["state"] == "failed"), 0)
        assert status == first
        for each in findings:
            assert each.keys() == {"check", "state", "text", "exit_code"}
            assert (each["state"] == "failed") == (each["exit_code"] != 0)
            assert each["state"] in ("ok", "warning", "failed")
        if found["state"] == "failed":
            hints = [e.hint for e in all_errors() if e.exit_code == found["exit_code"]] + OWN_HINTS
            assert any(found["text"].endswith("; " + hint) for hint in hints), "and says what to do"
        return found

    return run


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("pki")
    make_certificates(folder / "good", ["127.0.0.1"], ["w"])
    make_certificates(folder / "other", ["127.0.0.1"], [])
    make_certificates(folder / "soon", ["127.0.0.1"], [], days=7)
    make_certificates(folder / "past", ["127.0.0.1"], [], days=-1, starts_in_days=-9)
    make_certificates(folder / "future", ["127.0.0.1"], [], starts_in_days=2)
    return folder


def test_what_is_installed_is_told_and_good_enough(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[1].rstrip(":") for line in lines] == ["loscar", "packages", "torch"]
    assert all(line.startswith("ok       ") for line in lines)
    assert f"grpcio {metadata.version('grpcio')}" in lines[1]


def test_what_is_too_old_or_missing_is_named(examine: Examine, monkeypatch: pytest.MonkeyPatch) -> None:
    versions = {"numpy": "2.0.0rc1", "protobuf": "6.30.0"}
    real = metadata.version
    monkeypatch.setattr(metadata, "version", lambda name: versions.get(name) or real(name))
    assert examine("packages")["state"] == "ok"
    versions["grpcio"] = "1.72.0"
    old = examine("packages")
    assert old["exit_code"] == 6
    assert "grpcio 1.72.0: at least 1.72.1 is needed" in old["text"]

    def missing(name: str) -> str:
        raise metadata.PackageNotFoundError(name)

    monkeypatch.setattr(metadata, "version", missing)
    with pytest.raises(ConfigError, match=r"^aiohttp is not installed"):
        doctor.check_packages()
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(CheckWarning, match="pip install 'loscar"):
        doctor.check_torch()


@pytest.fixture
def taken() -> Iterator[int]:
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        holder.listen()
        yield holder.getsockname()[1]


def test_ports(examine: Examine, taken: int) -> None:
    assert examine("listen", "--listen", "127.0.0.1:0")["state"] == "ok"
    found = examine("listen", "--listen", f"127.0.0.1:{taken}")
    assert found["exit_code"] == 10
    assert f"cannot listen on 127.0.0.1:{taken}: Address already in use" in found["text"]
    elsewhere = examine("listen", "--listen", "192.0.2.1:5000")
    assert elsewhere["exit_code"] == 10
    assert "Cannot assign requested address" in elsewhere["text"]
    assert examine("listen", "--listen", "nonsense")["exit_code"] == 3


def test_certificates(examine: Examine, pki: Path, tmp_path: Path) -> None:
    def look(kind: str, *more: object, key: str = "") -> dict[str, Any]:
        flags = ["--server-cert", pki / kind / "server.pem", "--server-key", pki / (key or kind) / "server-key.pem"]
        return examine("server certificate", *flags, *more)

    good = look("good", "--tls-ca", pki / "good" / "ca.pem")
    assert good["state"] == "ok"
    assert "is valid for 364 more days" in good["text"]
    assert look("soon")["state"] == "warning"
    for kind, said in (("past", "expired on 2"), ("future", "is valid only from 2")):
        found = look(kind)
        assert found["exit_code"] == 11
        assert f"{kind}/server.pem {said}" in found["text"]
    swapped = look("good", key="other")
    assert swapped["exit_code"] == 3
    assert "other/server-key.pem does not belong to" in swapped["text"]
    stranger = look("good", "--tls-ca", pki / "other" / "ca.pem")
    assert stranger["exit_code"] == 11
    assert "good/server.pem was not signed by" in stranger["text"]
    missing = examine("server certificate", "--server-cert", pki / "nothing.pem")
    assert missing["exit_code"] == 3
    assert missing["text"].startswith(f"{pki}/nothing.pem: No such file or directory; ")
    keys = examine("server certificate", "--server-cert", pki / "good" / "server-key.pem")
    assert keys["exit_code"] == 3
    assert "server-key.pem contains no certificate" in keys["text"]
    reverse = ["--server-cert", pki / "good" / "server.pem", "--server-key", pki / "good" / "server.pem"]
    assert "server.pem contains no key without a password" in examine("server certificate", *reverse)["text"]


def test_a_worker_s_own_pair(examine: Examine, pki: Path) -> None:
    own = ["--tls-cert", pki / "good" / "w.pem", "--tls-key", pki / "good" / "w-key.pem"]
    assert examine("client certificate", *own, "--tls-ca", pki / "good" / "ca.pem")["state"] == "ok"
    assert examine("authority", *own, "--tls-ca", pki / "past" / "ca.pem")["exit_code"] == 11


def test_a_key_that_others_can_read_is_warned_about(pki: Path, tmp_path: Path) -> None:
    pair = [Path(shutil.copy(pki / "good" / name, tmp_path)) for name in ("server.pem", "server-key.pem")]
    assert "is valid for" in check_certificate(*pair)
    pair[1].chmod(0o640)
    with pytest.raises(CheckWarning, match=r"server-key\.pem can be read by others: chmod 600"):
        check_certificate(*pair)


@pytest.mark.slow
def test_a_server_is_reached_or_it_is_said_why_not(
    examine: Examine, processes: Processes, pki: Path, taken: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = pki / "good"
    pair = ["--tls-cert", str(good / "server.pem"), "--tls-key", str(good / "server-key.pem")]
    server = processes.server("--token", "right", *pair)
    there = ["--server", server.address, "--tls-ca", good / "ca.pem"]
    found = examine("server", *there, "--token", "right")
    assert found["state"] == "ok"
    assert f"run {server.run_id[:8]}, waiting, round 0, 0 members" in found["text"]
    for flags, code, said in (
        ([*there, "--token", "wrong"], 11, "wrong token"),
        (there, 11, "requires a token"),
        (
            ["--server", server.address, "--tls-ca", pki / "other" / "ca.pem"],
            11,
            "is not trusted by --tls-ca or the join URL",
        ),
        (["--server", server.address], 4, "it may require TLS"),
        (["--server", "127.0.0.1:1"], 4, "Connection refused"),
        (["--server", "no-such-host.invalid:1"], 4, "the host name cannot be resolved"),
        (["--server", "nonsense"], 3, "expected HOST:PORT"),
    ):
        found = examine("server", *flags)
        assert found["exit_code"] == code, found
        assert said in found["text"]
    monkeypatch.setattr("loscar_proto.rpc.admin_client.CALL_TIMEOUT_S", 0.5)
    silent = examine("server", "--server", f"127.0.0.1:{taken}")
    assert silent["exit_code"] == 4
    monkeypatch.setattr(doctor, "PROTOCOL_VERSION", 99)
    other = examine("server", *there, "--token", "right")
    assert other["exit_code"] == 6
    assert f"uses protocol {PROTOCOL_VERSION}, but this client uses 99" in other["text"]


def test_data_and_folders(examine: Examine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "300 training samples, 100 for testing" in examine("task", "--task", "tiny_task:Tiny")["text"]
    assert examine("task", "--task", "nothing")["exit_code"] == 8
    assert examine("task", "--task", "a9a", "--data-dir", tmp_path)["exit_code"] == 9
    found = examine("out", "--output", tmp_path / "new" / "folder")
    assert found["state"] in ("ok", "warning")
    assert found["text"].startswith(f"{tmp_path} can be written, ")
    assert list(tmp_path.iterdir()) == []
    (tmp_path / "file").write_text("")
    assert examine("out", "--output", tmp_path / "file" / "x")["exit_code"] == 3

    def full(path: Path, data: bytes) -> int:
        path.touch()
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "write_bytes", full)
        found = examine("out", "--output", tmp_path)
    assert found["exit_code"] == 21
    assert f"{tmp_path} cannot be written: No space left on device" in found["text"]
    assert [p.name for p in tmp_path.iterdir()] == ["file"], "the probe is gone"
    monkeypatch.setattr(doctor, "MIN_FREE_DISK_BYTES", 1 << 62)
    assert examine("out", "--output", tmp_path)["state"] == "warning"


def test_the_first_failure_is_the_exit_status(capsys: pytest.CaptureFixture[str], taken: int, tmp_path: Path) -> None:
    flags = ["--listen", f"127.0.0.1:{taken}", "--server", "127.0.0.1:1", "--task", "nothing"]
    assert main(["doctor", *flags]) == 10
    states = [line.split()[0] for line in capsys.readouterr().out.splitlines()]
    assert states.count("failed") == 3
