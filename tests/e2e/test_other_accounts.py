"""Tests that another account of the machine can neither read the model nor control a run, under default settings."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.error import HTTPError

import grpc
import psutil
import pytest
import torch

import loscar
from loscar_cli.main import main
from loscar_core.errors import AuthenticationError
from loscar_core.system import port_owner
from loscar_core.system.private_files import KEY_FILE, load_or_create_owner_key, read_owner_key
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.channel import STATUS_METHOD
from loscar_proto.rpc.join_url import JoinUrl
from tests.harness.processes.commands import (
    DEADLINE_S,
    Process,
    Processes,
    authenticate,
    descendants,
    free_address,
    read_dashboard,
    status_of,
    wait_until,
)
from tests.harness.processes.pseudo_terminal import Terminal

NOBODY = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can use a second account")

LOOPBACK = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"

SCRIPT = """
import os, time, torch

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters())
for step, batch in enumerate(torch.utils.data.DataLoader(torch.randn(80, 4), batch_size=2)):
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 20:
        print("halfway")
        while os.path.exists("hold"):
            time.sleep(0.01)
"""

# The interpreter's files may be private, so the process imports them before it changes its account.
RELAY_OF_NOBODY = f"""
import asyncio, encodings.idna, os, sys, concurrent.futures.thread
from loscar_cli.link_spec import LinkSpec
from loscar_cli.netem.proxy import LinkProxy

async def relay():
    await LinkProxy("127.0.0.1", int(sys.argv[1]), LinkSpec()).start(sys.argv[2], int(sys.argv[3]))
    print("listening")
    await asyncio.Event().wait()

os.setuid({NOBODY})
asyncio.run(relay())
"""


@pytest.fixture(autouse=True)
def _usual_account(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give the test the usual umask, and a home that has no key yet."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    earlier = os.umask(0o022)
    yield
    os.umask(earlier)


def port_of(address: str) -> str:
    return address.rpartition(":")[2]


def start_relay_of_nobody(processes: Processes, server: str, host: str, port: str) -> Process:
    relay = processes.python("-c", RELAY_OF_NOBODY, port_of(server), host, port)
    relay.wait_for_output("listening")
    return relay


def list_public_files(directory: Path) -> list[Path]:
    """Return the files that another account can read if it can reach the parent of `directory`."""
    if not directory.stat().st_mode & 0o055:
        return []
    if directory.is_file():
        return [directory]
    return [file for entry in directory.iterdir() for file in list_public_files(entry)]


# --- Calls ---


def test_loopback_server_rejects_a_client_without_the_owners_key(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--min-workers", "1")
    with loscar.join(server.address, torch.nn.Linear(3, 2)):
        for command in ("status", "fetch", "stop"):
            stranger = processes.loscar(command, server.address, cwd=tmp_path, XDG_STATE_HOME=str(tmp_path / "other"))
            assert stranger.wait() == AuthenticationError.exit_code
            assert "admits only the account that started it" in stranger.err
        assert status_of(server.address).phase == "running"
    assert list_public_files(tmp_path / "state") == []


@pytest.mark.parametrize(
    ("listen", "host"), [("127.0.0.1", "localhost"), ("localhost", "127.0.0.1"), ("[::1]", "[::1]")]
)
def test_owner_is_admitted_under_each_loopback_name(processes: Processes, listen: str, host: str) -> None:
    server = processes.server(listen=f"{listen}:0")
    assert main(["status", f"{host}:{port_of(server.address)}"]) == 0


def test_worker_that_starts_before_the_first_server_joins_through_a_link(processes: Processes) -> None:
    address, link_address = free_address(), free_address()
    processes.loscar("link", "lan", "--listen", link_address, "--to", address).wait_for_output("listening")
    worker = processes.loscar("join", link_address, "--task", "digits")
    worker.wait_for_output("no server at")
    processes.server("--min-workers", "1", "--rounds", "2", listen=address)
    assert worker.wait() == 0, worker.err


def test_token_expires_with_its_server_and_the_owners_client_renews_it(processes: Processes) -> None:
    """The next listener on the port may receive the token, because gRPC reconnects by itself."""
    first = processes.server()
    with grpc.insecure_channel(first.address) as channel:
        leaked = authenticate(channel)

    async def poll_across_restart() -> None:
        async with AdminClient(first.address, ClientSecurity()) as client:
            await client.status()
            first.signal(signal.SIGKILL)
            first.wait()
            second = await asyncio.to_thread(processes.server, listen=first.address)
            assert (await client.status()).run_id == second.run_id

    asyncio.run(poll_across_restart())
    with grpc.insecure_channel(first.address) as channel, pytest.raises(grpc.RpcError, match="UNAUTHENTICATED"):
        channel.unary_unary(STATUS_METHOD)(b"", timeout=DEADLINE_S, metadata=leaked)


@needs_root
def test_owner_sends_neither_token_nor_model_to_another_accounts_listener(processes: Processes) -> None:
    """The listener relays the challenge of the owner's real server, so it would receive a valid token."""
    server = processes.server("--min-workers", "1")
    address = free_address()
    start_relay_of_nobody(processes, server.address, "127.0.0.1", port_of(address))
    start_relay_of_nobody(processes, server.address, "::1", port_of(server.address))
    for target in (address, f"localhost:{port_of(server.address)}"):
        with pytest.raises(AuthenticationError, match="another account listens on"):
            loscar.join(target, torch.nn.Linear(3, 2))
        assert main(["stop", target, "--insecure"]) == AuthenticationError.exit_code
    assert status_of(server.address).phase == "waiting"
    assert main(["status", server.address]) == 0


def test_insecure_server_admits_a_client_without_the_key(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--insecure")
    assert processes.loscar("status", server.address, XDG_STATE_HOME=str(tmp_path / "other")).wait() == 0


def test_port_owner_is_found_without_the_tables_of_linux(processes: Processes) -> None:
    port = int(port_of(processes.server().address))
    assert port_owner._list_own_hosts(port, os.geteuid()) == ["127.0.0.1"]
    assert port_owner._list_own_hosts(port, os.geteuid() + 1) == []


# --- The key ---


def test_server_and_client_share_a_key_without_a_writable_home(processes: Processes, tmp_path: Path) -> None:
    address = free_address()
    environment = {"XDG_STATE_HOME": "", "HOME": os.devnull, "TMPDIR": str(tmp_path)}
    server = processes.shell(f"loscar server --listen {address} --dashboard 127.0.0.1:0", **environment)
    server.wait_for_output("listening on")
    assert processes.shell(f"loscar status {address}", **environment).wait() == 0
    assert main(["status", address]) == AuthenticationError.exit_code
    assert list_public_files(tmp_path / f"loscar-{os.geteuid()}") == []


def test_key_that_others_can_read_is_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    exposed = load_or_create_owner_key()
    (tmp_path / "state/loscar" / KEY_FILE).chmod(0o644)
    assert read_owner_key() is None
    assert load_or_create_owner_key() == read_owner_key() != exposed


# --- The dashboard, logs, process lists and files ---


def test_dashboard_opens_only_with_the_link_in_a_private_file(processes: Processes, tmp_path: Path) -> None:
    server = processes.loscar("server", *LOOPBACK)
    server.wait_for_output("open the link in")
    [(address, url, file)] = re.findall(r"listening on (\S+), .* at (\S+) \(open the link in (.+)\)", server.out)
    link = Path(file).read_text(encoding="utf-8").strip()
    token = link.partition("#token=")[2]
    assert read_dashboard(link)["members"] == []
    with pytest.raises(HTTPError, match="401") as denied:
        read_dashboard(url)
    denied.value.close()
    assert token not in server.out + server.err
    assert list_public_files(Path(file)) == []
    assert processes.loscar("stop", address, LOSCAR_TOKEN=token).wait() == AuthenticationError.exit_code


def test_redirected_server_prints_no_join_url_unless_asked_for_json(processes: Processes, tmp_path: Path) -> None:
    flags = "--advertise", "127.0.0.1", "--credentials-dir", str(tmp_path)
    server = processes.loscar("server", *LOOPBACK, *flags)
    server.wait_for_output("loscar invite")
    assert not re.search("loscar://|#token=", server.out + server.err)
    assert "join" in json.loads(processes.server(*flags).out)
    assert not any("loscar://" in file.read_text() for file in list_public_files(tmp_path / "logs"))


def test_terminal_gets_the_link_and_a_command_without_the_secret_in_its_arguments(
    processes: Processes, tmp_path: Path
) -> None:
    command = sys.executable, "-c", "import signal; signal.pause()"
    with Terminal("launch", *LOOPBACK, "--output", str(tmp_path), "--", *command, columns=200, lines=24) as terminal:
        terminal.read_until(r"(?s)(?=    LOSCAR_JOIN=.*Dashboard: \S+\s)")
        variable, *arguments = shlex.split(terminal.text.splitlines()[0])
        assert variable == f"LOSCAR_JOIN={(tmp_path / 'join-url').read_text().strip()}"
        assert arguments == ["loscar", "join", "--", *command]
        assert read_dashboard(re.findall(r"Dashboard: (\S+)", terminal.text)[0])["members"] == []


@pytest.mark.cold_start
def test_launch_and_join_expose_no_secret_and_no_model(processes: Processes, tmp_path: Path) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    for directory in (first, second):
        (directory / ".loscar").mkdir(parents=True)  # An earlier release has left it open.
        (directory / "train.py").write_text(SCRIPT, encoding="utf-8")
        (directory / "hold").touch()
    script = "--", sys.executable, "train.py"
    launch = processes.loscar("launch", *LOOPBACK, "--min-workers", "2", *script, cwd=first)
    url = launch.wait_for_join_url()
    join = processes.shell(shlex.join(["loscar", "join", url, "--save-model", "model.safetensors", *script]), second)
    launch.wait_for_output("halfway")

    link = (first / ".loscar/dashboard-url").read_text(encoding="utf-8").strip()
    wait_until(lambda: len(read_dashboard(link)["members"]) == 2, "the dashboard shows both workers")
    secrets = JoinUrl.parse(url).token, link.partition("#token=")[2]
    running = [process for root in (launch, join) for process in (psutil.Process(root.pid), *descendants(root.pid))]
    command_lines = subprocess.check_output(["ps", "-ww", "-o", "args", *(str(p.pid) for p in running)], text=True)
    assert "join loscar://127.0.0.1:" in command_lines

    for directory in (first, second):
        (directory / "hold").unlink()
    assert (launch.wait(), join.wait()) == (0, 0), launch.err + join.err
    run_files = [file for file in (first / ".loscar/run-1").rglob("*") if file.is_file()]
    texts = [command_lines, launch.out, launch.err, join.out, join.err]
    texts += [file.read_text(errors="replace") for file in run_files]
    assert not any(secret in text for secret in secrets for text in texts)
    assert (second / "model.safetensors").exists()
    assert list_public_files(first) + list_public_files(second) == [first / "train.py", second / "train.py"]


def test_models_are_private_in_directories_that_others_can_read(processes: Processes, tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    (shared / "fetched.safetensors.part").touch()
    server = processes.server("--min-workers", "1", "--output", str(shared), "--checkpoint-dir", str(shared))
    with loscar.join(server.address, torch.nn.Linear(3, 2)) as session:
        session.stop_run()
        session.finish()
    assert main(["fetch", server.address, "--output", str(shared / "fetched.safetensors")]) == 0
    server.signal(signal.SIGINT)
    assert server.wait() == 0
    models = set(shared.glob("*.safetensors"))
    assert {model.stem.partition("-")[0] for model in models} == {"state", "model", "fetched"}
    assert models.isdisjoint(list_public_files(shared))
