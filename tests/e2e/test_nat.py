"""Runs whose machines connect through iroh: on loopback, and between two homes behind NAT.

The tests rely on these properties of iroh 1.2.0 for Python, which contains the Rust crate 1.4.1:

- A connection begins on the relay, and selects an IP path once hole punching succeeds (socket/remote_map).
- Without a relay URL, `connect` looks the key up in DNS, where each endpoint publishes its relay (endpoint/presets.rs).
- An endpoint asks its router for its public address by UPnP (the crate portmapper).

The relay and the other services are the stand-ins of tests/harness/networks/nat_services.py.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import re
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from loscar_core.errors import AuthenticationError, ConfigError, ConnectError
from loscar_core.server.status import RunStatus
from loscar_proto.convert.status_json import from_json
from tests.harness.networks import two_homes
from tests.harness.networks.two_homes import INTERNET_IP, RELAY_URL, TwoHomes
from tests.harness.processes.commands import Process, Processes, alive, descendants, free_address, free_port, wait_until

needs_iroh = pytest.mark.skipif(importlib.util.find_spec("iroh") is None, reason="needs the extra `nat`")

SCRIPT = """
import time, torch
model = torch.nn.Linear(300, 300)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
processes = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
loader = torch.utils.data.DataLoader(torch.randn(200, 300), batch_size=4, **processes)
while True:
    for batch in loader:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
        time.sleep(0.02)
"""

WITHOUT_IROH = "import sys; sys.modules['iroh'] = None; from loscar_cli.entry import main; sys.exit(main())"


def read_join_url(server: Process) -> str:
    server.wait_for_output("}\n")
    return str(json.loads(server.out)["join"])


def corrupt(url: str, index: int) -> str:
    """Return `url` with another character at `index`."""
    return url[:index] + ("A" if url[index] != "A" else "B") + url[index + 1 :]


@needs_iroh
def test_tunnel_on_loopback_checks_certificate_and_token(processes: Processes, tmp_path: Path) -> None:
    relay = processes.python(str(two_homes.SERVICES), "relay", "127.0.0.1", "0")
    relay.wait_for_output("\n")
    closed = free_address()
    flags = ["--listen", "127.0.0.1:0", "--advertise", closed, "--credentials-dir", str(tmp_path), "--json"]
    url = read_join_url(processes.loscar("server", "--nat", *flags, LOSCAR_RELAY=relay.out.strip()))
    assert re.fullmatch(r"[\w:/.,@-]+", url), "a shell must not interpret the URL"
    assert json.loads(output_of(processes.loscar("invite", str(tmp_path), "--json")))["join"] == url

    wrong_certificate = processes.loscar("status", corrupt(url, url.rindex("/") + 1))
    assert wrong_certificate.wait() == AuthenticationError.exit_code
    assert "iroh address has a certificate that does not match the join URL" in wrong_certificate.err
    wrong_secret = processes.loscar("stop", corrupt(url, len(url) - 5))
    assert wrong_secret.wait() == AuthenticationError.exit_code
    (rejection,) = from_json(output_of(processes.loscar("status", url, "--json"))).rejections
    assert rejection.address.startswith("iroh:"), "a tunnel must not count as a client on the server's machine"

    without_iroh = processes.python("-c", WITHOUT_IROH, "status", url)
    assert without_iroh.wait() == ConnectError.exit_code
    assert "pip install '.[nat]'" in without_iroh.err


def output_of(process: Process) -> str:
    assert process.wait() == 0, process.err
    return process.out


@needs_iroh
@pytest.mark.parametrize(
    ("flags", "relay", "message"),
    [
        ((), "relay.example", "LOSCAR_RELAY must be https://HOST[:PORT]"),
        (("--insecure",), "", "--nat is for join URLs"),
    ],
)
def test_server_rejects_bad_settings_for_nat(
    processes: Processes, tmp_path: Path, flags: tuple[str, ...], relay: str, message: str
) -> None:
    server = processes.loscar("server", "--nat", *flags, LOSCAR_RELAY=relay, XDG_STATE_HOME=str(tmp_path / "state"))
    assert server.wait() == ConfigError.exit_code
    assert message in server.err
    assert not (tmp_path / "state").exists()


@needs_iroh
@pytest.mark.slow
def test_server_without_its_relay_serves_and_warns_until_the_relay_starts(processes: Processes, tmp_path: Path) -> None:
    port = free_port()
    flags = ["--listen", "127.0.0.1:0", "--credentials-dir", str(tmp_path), "--json"]
    server = processes.loscar("server", "--nat", *flags, LOSCAR_RELAY=f"http://127.0.0.1:{port}")
    watcher = processes.loscar("status", read_join_url(server), "--watch", "--json")
    server.wait_for_output(f"cannot reach http://127.0.0.1:{port}")
    wait_for_status(watcher, lambda status: "cannot reach" in "".join(status.warnings), "the warning is in the status")
    processes.python(str(two_homes.SERVICES), "relay", "127.0.0.1", str(port))
    wait_for_status(watcher, lambda status: not status.warnings, "the warning ends", deadline_s=90)


def wait_for_status(
    watcher: Process, condition: Callable[[RunStatus], bool], what: str, deadline_s: float = 60
) -> RunStatus:
    """Wait until the newest output of `loscar status --watch --json` meets a condition, and return it."""

    def matching_status() -> RunStatus | None:
        assert watcher.popen.poll() is None, watcher.err
        lines = watcher.out.split("\n")[:-1]
        return status if lines and condition(status := from_json(lines[-1])) else None

    return wait_until(matching_status, what, deadline_s)


class HomeRun:
    """Starts the commands of a run whose server is on the desktop."""

    def __init__(self, homes: TwoHomes, processes: Processes, directory: Path) -> None:
        self.homes = homes
        self._processes = processes
        self._directory = directory
        (directory / "train.py").write_text(SCRIPT, encoding="utf-8")

    def start(self, host: str, *command: str, **environment: str) -> Process:
        return self._processes.start(*self.homes.command(host, *command), cwd=self._directory, **environment)

    def loscar(self, host: str, *arguments: str, **environment: str) -> Process:
        return self.start(host, sys.executable, "-m", "loscar_cli", *arguments, **environment)

    def serve(self, relay: str = RELAY_URL) -> tuple[Process, str]:
        """Start or resume the server, and return it with its join URL."""
        flags = ["--listen", "0.0.0.0:50051", "--checkpoint-dir", "checkpoints", "--resume", "--min-workers", "1"]
        server = self.loscar("desktop", "server", "--nat", *flags, "--duration", "1h", "--json", LOSCAR_RELAY=relay)
        return server, read_join_url(server)

    def join(self, url: str) -> Process:
        flags = ["--name", "friend", "--exit-on-finish"]
        return self.loscar("friend", "join", url, *flags, "--", sys.executable, "train.py")

    def wait_for_training(self, url: str, route: str) -> RunStatus:
        """Wait until the only worker has this route and has then contributed to further rounds."""
        watcher = self.loscar("desktop", "status", url, "--watch", "--json")
        first = wait_for_status(watcher, lambda status: [m.route for m in status.members] == [route], f"it is {route}")
        goal = first.members[0].contributed + 3
        last = wait_for_status(watcher, lambda status: any(m.contributed >= goal for m in status.members), "it trains")
        watcher.signal(signal.SIGKILL)
        assert [member.route for member in last.members] == [route]
        return last


@pytest.fixture
def run(request: pytest.FixtureRequest, processes: Processes, tmp_path: Path) -> Iterator[HomeRun]:
    """A run between two homes. The parameter "relayed" gives them routers that randomize their ports."""
    if not two_homes.is_supported():
        pytest.skip("needs root, iproute2 and nftables")
    with two_homes.running_homes(random_ports=getattr(request, "param", "") == "relayed") as homes:
        yield HomeRun(homes, processes, tmp_path)


@needs_iroh
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("run", "route"), [("direct", "direct"), ("relayed", "relayed")], indirect=["run"])
def test_run_between_two_homes_survives_restarts_of_both_sides(run: HomeRun, route: str) -> None:
    server, url = run.serve()
    worker = run.join(url)
    before = run.wait_for_training(url, route)
    assert f"iroh address ({route}) replied" in output_of(run.loscar("friend", "doctor", url))
    assert f"active, {route}" in output_of(run.loscar("friend", "status", url))

    server.signal(signal.SIGKILL)  # The worker gets no notice, and the next server has another UDP port.
    server.wait()
    server, new_url = run.serve()
    assert new_url == url
    resumed = run.wait_for_training(url, route)
    assert resumed.run_id == before.run_id
    assert resumed.round > before.round

    run.homes.power_off("friend")
    worker.wait()
    worker = run.join(url)
    watcher = run.loscar("desktop", "status", url, "--watch", "--json")
    old_address = resumed.members[0].address
    wait_for_status(watcher, lambda status: any(m.address != old_address for m in status.members), "it has rejoined")
    watcher.signal(signal.SIGKILL)
    run.wait_for_training(url, route)

    output_of(run.loscar("friend", "fetch", url, "--output", "model.safetensors"))
    output_of(run.loscar("friend", "stop", url))
    assert worker.wait() == 0, worker.err
    assert "Traceback" not in worker.err + server.err
    wait_until(lambda: not run.homes.pids("friend"), "no process is left on the worker's machine")


@needs_iroh
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_status_follows_a_direct_connection_that_falls_back_to_the_relay(run: HomeRun) -> None:
    _, url = run.serve()
    worker = run.join(url)
    run.wait_for_training(url, "direct")
    run.homes.run("router-b", "nft", "insert rule ip router forwarded ip protocol udp drop")
    run.wait_for_training(url, "relayed")

    # A forwarder must not outlive a worker that is killed, although the loader's process has inherited its input.
    (script,) = (child for child in descendants(worker.pid) if child.ppid() == worker.pid and is_script(child.pid))
    children = script.children()
    script.kill()
    wait_until(lambda: not any(map(alive, children)), "the script's children have exited")


def is_script(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes().endswith(b"train.py\0")
    return False


@needs_iroh
@pytest.mark.slow
def test_join_url_prefers_the_lan_and_passes_another_server_at_the_same_address(run: HomeRun) -> None:
    _, url = run.serve()
    assert "192.168.1.20:50051 replied" in output_of(run.loscar("laptop", "doctor", url))
    output_of(run.start("laptop", sys.executable, "-c", WITHOUT_IROH, "status", url))

    run.homes.run("friend", "ip", "address", "add", "192.168.1.20/24", "dev", "eth0")
    flags = ["--listen", "0.0.0.0:50051", "--credentials-dir", "other", "--run-name", "other", "--json"]
    read_join_url(run.loscar("friend", "server", *flags))
    assert from_json(output_of(run.loscar("friend", "status", url, "--json"))).run_name != "other"

    for index, message in ((url.rindex("/") + 1, "iroh address has a certificate"), (len(url) - 5, "wrong token")):
        worker = run.join(corrupt(url, index))
        assert worker.wait() == AuthenticationError.exit_code
        assert message in worker.err


@needs_iroh
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("run", ["relayed"], indirect=True)
def test_url_without_relay_finds_a_server_that_restarts_on_another_relay(run: HomeRun, tmp_path: Path) -> None:
    """The worker uses the settings for the public relays. The test publishes the server's relay in its place."""
    published = tmp_path / "relay"
    published.write_text(RELAY_URL, encoding="ascii")
    run.homes.start_service("internet", "lookup", INTERNET_IP, os.fspath(published))
    server, url = run.serve()
    url = re.sub(r"@[^/]+", "", url)
    run.join(url)
    run.wait_for_training(url, "relayed")

    server.signal(signal.SIGTERM)
    server.wait()
    other_relay = run.homes.start_service("internet", "relay", INTERNET_IP, "0")
    run.serve(other_relay)
    published.write_text(other_relay, encoding="ascii")
    run.wait_for_training(url, "relayed")


@needs_iroh
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_launch_and_join_finish_between_two_homes_and_the_next_run_keeps_the_url(run: HomeRun, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT.replace("while True", "for epoch in range(4)"), encoding="utf-8")
    launch = ["launch", "--nat", "--min-workers", "2", "--", sys.executable, "train.py"]

    desktop = run.loscar("desktop", *launch, LOSCAR_RELAY=RELAY_URL)
    url = desktop.wait_for_join_url()
    friend = run.loscar("friend", "join", url, "--", sys.executable, "train.py")
    assert friend.wait(120) == 0, friend.err
    assert desktop.wait() == 0, desktop.err
    assert re.search(r"friend's connection is (direct|relayed)", desktop.out + desktop.err)
    wait_until(lambda: not run.homes.pids("friend") + run.homes.pids("desktop"), "no process is left")
    assert run.loscar("desktop", *launch, LOSCAR_RELAY=RELAY_URL).wait_for_join_url() == url


@needs_iroh
@pytest.mark.slow
def test_launch_without_internet_trains_and_warns_about_the_public_relays(run: HomeRun) -> None:
    desktop = run.loscar(
        "desktop", "launch", "--nat", "--no-split-work", "--", sys.executable, "train.py", LOSCAR_RELAY=""
    )
    desktop.wait_for_output("warning: the server cannot reach the public relays of iroh")
    desktop.wait_for_output("loss")
    assert re.search(r"loscar://192\.168\.1\.20:50051,iroh:[\w-]{43}/", desktop.wait_for_join_url())
