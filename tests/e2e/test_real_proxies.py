"""Whole training runs through real proxies and SSH tunnels, with an audit of all contributions."""

from __future__ import annotations

import json
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import loscar
from loscar_proto.rpc.errors import UNTRUSTED_HINT
from tests.harness.networks.real_proxies import HIDDEN_HOST, NGINX_DIRECTIVES, RealProxies, RealProxy
from tests.harness.processes.audited_workers import AuditedWorkers
from tests.harness.processes.commands import Processes, Server, free_address, token_flags
from tests.harness.protocol.session_engine import engine_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

FOREIGN = "something other than the server answered"
StartProxy = Callable[[RealProxies, str], RealProxy]
TLS_PROXIES: dict[str, StartProxy] = {
    "nginx": RealProxies.nginx_grpc,
    "haproxy": lambda proxies, upstream: proxies.haproxy(upstream, "http", "check inter 100ms"),
    "traefik": RealProxies.traefik,
}
TCP_PROXIES: dict[str, StartProxy] = {
    "nginx": RealProxies.nginx_stream,
    "nginx-sni": lambda proxies, upstream: proxies.nginx_stream(upstream, "loscar"),
    "haproxy": lambda proxies, upstream: proxies.haproxy(upstream, "tcp", "check inter 100ms"),
    "ssh-L": lambda proxies, upstream: proxies.ssh_tunnel(upstream, "-L"),
    "ssh-R": lambda proxies, upstream: proxies.ssh_tunnel(upstream, "-R"),
}


class ProxiedRun:
    """A server and two workers whose model (1.2 MB) is larger than the default request limit of nginx.

    Attributes:
        upstream: Address of the server, which stays the same after a restart.
    """

    def __init__(self, processes: Processes, directory: Path) -> None:
        self.upstream = free_address()
        self.workers = AuditedWorkers(directory, hidden_size=4096)
        self._processes = processes
        self._flags = [*self.workers.server_flags, "--min-workers", "2"]
        self._servers: list[Server] = []

    def start_server(self, *flags: str) -> None:
        """Start the server with the flags of its predecessor and `flags`."""
        self._flags += flags
        # A forked command would have gRPC's own log turned off.
        program = ("-u", "-m", "loscar_cli")
        self._servers.append(self._processes.server(*self._flags, listen=self.upstream, program=program))

    def start_server_with_join_url(self, advertised: str) -> str:
        """Start the server, and return its join URL for the address `advertised`."""
        self.start_server("--advertise", advertised, "--credentials-dir", str(self.workers.directory / "credentials"))
        return str(json.loads(self._servers[-1].out)["join"])

    def stop_server(self) -> None:
        self._servers[-1].signal(signal.SIGTERM)
        self._servers[-1].wait()

    def join(self, address: str, **options: Any) -> None:
        self.workers.join(dict.fromkeys(("w0", "w1"), address), **options)
        self.train()

    def train(self, rounds: int = 10) -> None:
        sessions = self.workers.sessions.values()
        goal = max(engine_of(session).replica.position.round for session in sessions) + rounds
        self.workers.train_until(
            lambda: all(engine_of(s).replica.position.round >= goal for s in sessions), "rounds pass"
        )

    def finish(self, reconnects: int = 0) -> None:
        """Train to the end, and check that nothing was lost and that the server has logged no complaint."""
        self.train()
        assert [session.status.reconnects for session in self.workers.sessions.values()] == [reconnects] * 2
        self._servers[-1].end_run()
        audit = self.workers.finish_and_audit()
        assert (audit.failures, audit.lost, audit.doubled) == ([], 0, 0)
        assert len({engine_of(session).replica.digest for session in self.workers.sessions.values()}) == 1
        for server in self._servers:
            assert not any(word in server.err.lower() for word in ("rejected", "handshake", "traceback")), server.err


@pytest.fixture
def proxies(processes: Processes, tmp_path: Path) -> RealProxies:
    return RealProxies(processes, tmp_path / "proxies")


@pytest.fixture
def run(processes: Processes, tmp_path: Path) -> Iterator[ProxiedRun]:
    proxied_run = ProxiedRun(processes, tmp_path)
    yield proxied_run
    proxied_run.workers.close()


@pytest.mark.parametrize("name", TLS_PROXIES)
def test_run_through_tls_proxy_survives_server_restart(
    name: str, run: ProxiedRun, proxies: RealProxies, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(proxies.ca))
    proxy = TLS_PROXIES[name](proxies, run.upstream)
    run.start_server(*token_flags("secret"))
    run.join(proxy.address, network=loscar.NetworkOptions(token="secret", tls_ca="system"))
    run.stop_server()
    run.start_server()
    run.finish(reconnects=1)


@pytest.mark.parametrize("name", TCP_PROXIES)
def test_run_with_join_url_through_tcp_proxy_survives_server_restart(
    name: str, run: ProxiedRun, proxies: RealProxies
) -> None:
    proxy = TCP_PROXIES[name](proxies, run.upstream)
    run.join(run.start_server_with_join_url(proxy.address))
    run.stop_server()
    run.start_server()
    run.finish(reconnects=1)


@pytest.mark.parametrize("name", ["nginx", "haproxy"])
def test_reload_of_proxy_costs_no_reconnect(name: str, run: ProxiedRun, proxies: RealProxies) -> None:
    run.start_server(*token_flags("secret"))
    proxy = TLS_PROXIES[name](proxies, run.upstream)
    run.join(proxy.address, network=loscar.NetworkOptions(token="secret", tls_ca=proxies.ca))
    proxy.reload()
    run.finish()


def test_404_during_server_restart_is_retried(
    run: ProxiedRun, proxies: RealProxies, caplog: pytest.LogCaptureFixture
) -> None:
    proxy = proxies.nginx_grpc(run.upstream)
    run.start_server(*token_flags("secret"))
    run.join(proxy.address, network=loscar.NetworkOptions(token="secret", tls_ca=proxies.ca))
    proxies.set_nginx_route(enabled=False)
    run.stop_server()
    run.workers.train_until(lambda: caplog.text.count("(HTTP 404)") >= 2, "both workers report the status")
    run.start_server()
    proxies.set_nginx_route(enabled=True)
    run.finish(reconnects=1)


def test_run_with_join_url_through_squid_that_alone_resolves_the_server(
    run: ProxiedRun, proxies: RealProxies, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = int(run.upstream.rpartition(":")[2])
    with tempfile.TemporaryDirectory() as public_directory:
        Path(public_directory).chmod(0o755)
        monkeypatch.setenv("grpc_proxy", f"http://{proxies.squid(port, Path(public_directory)).address}")
        join_url = run.start_server_with_join_url(HIDDEN_HOST)
        with pytest.raises(loscar.ConnectError, match=r"does not allow this host or port \(HTTP 403\)"):
            loscar.join(
                join_url.replace(f":{port}/", ":1/"),
                nn.Linear(2, 2),
                network=loscar.NetworkOptions(connect_timeout_s=1),
            )
        run.join(join_url)
        run.stop_server()
        run.start_server()
        run.finish(reconnects=1)


def test_run_with_join_url_through_tinyproxy_with_login(
    run: ProxiedRun, proxies: RealProxies, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy = proxies.tinyproxy("anna", "sesame")
    join_url = run.start_server_with_join_url("0.0.0.0")
    for user_info in ("", "anna:wrong@"):
        monkeypatch.setenv("grpc_proxy", f"http://{user_info}{proxy.address}")
        with pytest.raises(loscar.ConnectError, match="requires a valid user name and password"):
            loscar.join(join_url, nn.Linear(2, 2), network=loscar.NetworkOptions(connect_timeout_s=1))
    monkeypatch.setenv("grpc_proxy", f"http://anna:sesame@{proxy.address}")
    run.join(join_url)
    run.finish()


def test_commands_work_through_nginx_with_system_cas(
    processes: Processes, proxies: RealProxies, tmp_path: Path
) -> None:
    server = processes.server(*token_flags("secret"), "--min-workers", "1", "--rounds", "5")
    flags = [proxies.nginx_grpc(server.address).address, *token_flags("secret"), "--tls-ca", "system"]
    fetch = ["fetch", "--output", str(tmp_path / "model.safetensors")]
    for command, *arguments in (["doctor"], ["join", "--task", "digits"], ["status"], fetch):
        process = processes.loscar(command, *flags, *arguments, cwd=tmp_path, SSL_CERT_FILE=str(proxies.ca))
        assert process.wait() == 0, process.out + process.err


@pytest.mark.parametrize("answer", ["200 '<html>Log in</html>'", "302 https://login.invalid/", "403", "413", "502"])
def test_commands_explain_answer_of_nginx(
    answer: str, processes: Processes, proxies: RealProxies, tmp_path: Path
) -> None:
    proxy = proxies.nginx_grpc(free_address(), f"{NGINX_DIRECTIVES} return {answer};")
    flags = [proxy.address, "--tls-ca", str(proxies.ca)]
    fetch = ["fetch", "--output", str(tmp_path / "model.safetensors")]
    worker = ["join", "--task", "digits", "--connect-timeout", "2s"]
    for command, *arguments in (["status"], ["stop"], ["doctor"], fetch, worker):
        process = processes.loscar(command, *flags, *arguments, cwd=tmp_path)
        assert process.wait() == loscar.ConnectError.exit_code
        last_lines = "".join((process.out + process.err).splitlines()[-2:])
        assert FOREIGN in last_lines
        assert ("web page" if answer.startswith("200") else f"HTTP {answer[:3]}") in last_lines


@pytest.mark.parametrize("name", ["nginx", "haproxy"])
def test_wrong_security_options_at_tls_proxy_get_matching_hints(
    name: str, run: ProxiedRun, processes: Processes, proxies: RealProxies
) -> None:
    proxy = TLS_PROXIES[name](proxies, run.upstream)
    for flags, hint in (
        ([run.start_server_with_join_url(proxy.address)], "Let the proxy pass TCP through"),
        ([proxy.address], "add --tls-ca system if the proxy terminates TLS"),
        ([proxy.address, "--tls-ca", "system"], UNTRUSTED_HINT),
        ([proxy.address, "--tls-ca", str(proxies.ca)], "start the server with --insecure --token-file"),
    ):
        status = processes.loscar("status", *flags)
        assert status.wait() != 0
        assert hint in status.err


LIMITED_WORKER = """
import logging, sys, time, torch, loscar
logging.basicConfig(level=logging.INFO)
address, ca, name, output = sys.argv[1:]
model = torch.nn.ParameterList([torch.randn(3_000_000)])
with loscar.join(address, model, name=name, network=loscar.NetworkOptions(token="secret", tls_ca=ca)) as session:
    torch.save(model[0].detach().clone(), f"{output}.first")
    while not session.finished:
        model[0].data += 1
        session.step()
        time.sleep(0.05)
torch.save(model[0].detach(), output)
print(session.steps, session.status.reconnects)
"""
LIMITED_PROXIES: dict[str, StartProxy] = {
    "nginx-32m": lambda proxies, upstream: proxies.nginx_grpc(upstream, "client_max_body_size 32m;"),
    "traefik-3s": lambda proxies, upstream: proxies.traefik(upstream, "3s"),
}


@pytest.mark.parametrize("name", LIMITED_PROXIES)
def test_run_through_proxy_that_cuts_every_stream_loses_no_step(
    name: str, processes: Processes, proxies: RealProxies, tmp_path: Path
) -> None:
    """The model and the final round have 12 MB, and each ordinary round has 3 MB. Every step adds 1 to all weights."""
    start_proxy = LIMITED_PROXIES[name]
    flags = [*token_flags("secret"), "--min-workers", "2", "--duration", "15s", "--aggregation", "mean"]
    server = processes.server(*flags, "--density", "0.25", "--wire-dtype", "float32")
    proxy = start_proxy(proxies, server.address)
    script = tmp_path / "worker.py"
    script.write_text(LIMITED_WORKER)
    command = f"exec {sys.executable} {script} {proxy.address} {proxies.ca}"
    workers = [processes.shell(f"{command} w{index} {tmp_path}/w{index}") for index in range(2)]
    for worker in workers:
        assert worker.wait(200) == 0, worker.err
        assert "connected again" in worker.err
        assert len(worker.err.splitlines()) < 40
    print(*(worker.out + worker.err for worker in workers), server.err)
    assert "lacks progress" not in server.err
    first, final, other = (torch.load(tmp_path / file) for file in ("w0.first", "w0", "w1"))
    assert torch.equal(final, other)
    mean_steps = sum(int(worker.out.split()[0]) for worker in workers) / 2
    torch.testing.assert_close(final - first, torch.full_like(final, mean_steps), rtol=0, atol=0.01)
