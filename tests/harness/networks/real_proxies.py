"""Runs real proxies and SSH tunnels on loopback ports. A test is skipped if its program is not installed.

The Debian packages are nginx, libnginx-mod-stream, haproxy, squid, tinyproxy and openssh-server. Traefik is on
conda-forge. The configurations are those of docs/networking.md; everything else is the program's default.
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
from collections.abc import Sequence
from pathlib import Path

import psutil
import pytest

from tests.harness.networks.certificates import make_certificates
from tests.harness.processes.commands import Processes, descendants, free_address, kill_tree, wait_until

NGINX_DIRECTIVES = "client_max_body_size 0; client_body_buffer_size 4m;"
NGINX_STREAM_MODULE = Path("/usr/lib/nginx/modules/ngx_stream_module.so")
HIDDEN_HOST = "server.invalid"
"""Name for the loopback address that only `RealProxies.squid` can resolve."""


def find_program(name: str) -> str:
    """Return the path of a program, or skip the test if it is not installed."""
    path = shutil.which(name, path=f"{os.environ['PATH']}{os.pathsep}/usr/sbin")
    if path is None:
        pytest.skip(f"needs {name}")
    return path


class RealProxy:
    """A proxy process that listens on `address` once the constructor returns.

    Attributes:
        address: HOST:PORT for clients.
        process: The running program, with its output.
    """

    def __init__(
        self, processes: Processes, command: Sequence[object], address: str, reload_signal: int = signal.SIGHUP
    ) -> None:
        self.address = address
        self._processes = processes
        self._command = shlex.join(map(str, command))
        self._reload_signal = signal.Signals(reload_signal)
        self.start()

    def start(self) -> None:
        self.process = self._processes.shell(f"exec {self._command}")
        wait_until(self._is_listening, f"{self._command} listens")

    def stop(self) -> None:
        """Kill the proxy, which breaks all its connections."""
        kill_tree(self.process.popen)

    def reload(self) -> None:
        """Make nginx or HAProxy read its configuration again, and wait until it has started a new worker process."""
        old_workers = set(descendants(self.process.pid))
        self.process.signal(self._reload_signal)
        wait_until(lambda: set(descendants(self.process.pid)) - old_workers, "the proxy has reloaded")

    def _is_listening(self) -> bool:
        assert self.process.popen.poll() is None, f"{self._command} ended:\n{self.process.out}{self.process.err}"
        # Connecting to the port would open a connection to the server as well.
        port = int(self.address.rpartition(":")[2])
        return any(c.status == psutil.CONN_LISTEN and c.laddr[1] == port for c in psutil.net_connections("tcp4"))


class RealProxies:
    """Starts proxies in front of the server at `upstream`. One test can start one proxy of each program.

    Attributes:
        ca: PEM file of the CA that signed the certificate of the proxies that terminate TLS.
    """

    def __init__(self, processes: Processes, directory: Path) -> None:
        self._processes = processes
        self._directory = directory
        make_certificates(directory, ["localhost", "127.0.0.1"])
        self.ca = directory / "ca.pem"
        pair = [(directory / name).read_text() for name in ("server.pem", "server-key.pem")]
        self._identity = self._write("identity.pem", "".join(pair))

    def _write(self, name: str, text: str) -> Path:
        (self._directory / name).write_text(text)
        return self._directory / name

    def nginx_grpc(self, upstream: str, directives: str = NGINX_DIRECTIVES) -> RealProxy:
        """Start nginx with TLS and `grpc_pass`. `directives` go into its `server` block."""
        kinds = ("client_body", "proxy", "fastcgi", "scgi", "uwsgi")
        temp_paths = " ".join(f"{kind}_temp_path {self._directory};" for kind in kinds)
        address = free_address()
        block = f"""http {{ access_log off; {temp_paths}
            server {{
                listen {address} ssl http2; ssl_certificate {self._identity}; ssl_certificate_key {self._identity};
                {directives}
                location / {{ if (-f {self._directory}/unrouted) {{ return 404; }} grpc_pass {upstream}; }}
            }} }}"""
        return self._nginx(address, block)

    def set_nginx_route(self, *, enabled: bool) -> None:
        """Let the proxy of `nginx_grpc` forward new calls, or answer them with 404."""
        if enabled:
            (self._directory / "unrouted").unlink()
        else:
            self._write("unrouted", "")

    def nginx_stream(self, upstream: str, server_name: str | None = None) -> RealProxy:
        """Start nginx as a TCP proxy. With `server_name`, it forwards only TLS connections that ask for this name."""
        if not NGINX_STREAM_MODULE.exists():
            pytest.skip("needs libnginx-mod-stream")
        address = free_address()
        block = f"stream {{ server {{ listen {address}; proxy_pass {upstream}; }} }}"
        if server_name is not None:
            block = f"""stream {{ map $ssl_preread_server_name $target {{ {server_name} {upstream}; }}
                server {{ listen {address}; ssl_preread on; proxy_pass $target; }} }}"""
        return self._nginx(address, block, f"load_module {NGINX_STREAM_MODULE};")

    def _nginx(self, address: str, block: str, head: str = "") -> RealProxy:
        user = "user root;" if os.geteuid() == 0 else ""  # The default user cannot read the test's directory.
        text = f"{head} {user} daemon off; pid {self._directory}/nginx.pid; error_log stderr; events {{}} {block}"
        command = [find_program("nginx"), "-e", "stderr", "-c", self._write("nginx.conf", text)]
        return RealProxy(self._processes, command, address)

    def haproxy(self, upstream: str, mode: str, server_options: str = "") -> RealProxy:
        """Start HAProxy in mode `tcp`, or in mode `http` with TLS. It has the timeouts of Debian's configuration."""
        address = free_address()
        is_http = mode == "http"
        text = f"""
            global
                tune.h2.initial-window-size 4194304
            listen loscar
                mode {mode}
                timeout connect 5s
                timeout client 50s
                timeout server 50s
                bind {address} {f"ssl crt {self._identity} alpn h2" if is_http else ""}
                server loscar {upstream} {"proto h2" if is_http else ""} {server_options}
        """
        command = [find_program("haproxy"), "-W", "-db", "-f", self._write("haproxy.cfg", f"{text}\n")]
        return RealProxy(self._processes, command, address, signal.SIGUSR2)

    def traefik(self, upstream: str, read_timeout: str = "0") -> RealProxy:
        """Start Traefik with TLS. It answers 404 for a moment, until it has loaded its routes."""
        address = free_address()
        routes = f"""
            tls:
              stores: {{default: {{defaultCertificate: {{certFile: {self._identity}, keyFile: {self._identity}}}}}}}
              certificates: [{{certFile: {self._identity}, keyFile: {self._identity}}}]
            http:
              routers: {{loscar: {{rule: "PathPrefix(`/`)", service: loscar, tls: {{}}}}}}
              services: {{loscar: {{loadBalancer: {{servers: [{{url: "h2c://{upstream}"}}]}}}}}}
        """
        command = [
            find_program("traefik"),
            "--global.checkNewVersion=false",
            f"--providers.file.filename={self._write('traefik.yaml', routes)}",
            f"--entryPoints.grpc.address={address}",
            f"--entryPoints.grpc.transport.respondingTimeouts.readTimeout={read_timeout}",
        ]
        return RealProxy(self._processes, command, address)

    def tinyproxy(self, user: str, password: str) -> RealProxy:
        """Start a CONNECT proxy that requires a login. It reaches a local server at the host 0.0.0.0."""
        address = free_address()
        text = f"Listen 127.0.0.1\nPort {address.rpartition(':')[2]}\nTimeout 600\nBasicAuth {user} {password}\n"
        command = [find_program("tinyproxy"), "-d", "-c", self._write("tinyproxy.conf", text)]
        return RealProxy(self._processes, command, address)

    def squid(self, allowed_port: int, public_directory: Path) -> RealProxy:
        """Start a CONNECT proxy that knows `HIDDEN_HOST`. Squid's own user must be able to read `public_directory`."""
        address = free_address()
        (public_directory / "hosts").write_text(f"127.0.0.1 {HIDDEN_HOST}\n")
        lines = [
            f"http_port {address}",
            f"acl SSL_ports port {allowed_port}",
            "http_access deny CONNECT !SSL_ports",
            "http_access allow all",
            f"hosts_file {public_directory}/hosts",
            *("pid_filename none", "cache_log /dev/null", "access_log none", "pinger_enable off"),
            *("visible_hostname proxy", "dns_nameservers 127.0.0.1"),
        ]
        (public_directory / "squid.conf").write_text("\n".join([*lines, ""]))
        name = f"test{address.rpartition(':')[2]}"
        command = [find_program("squid"), "-N", "-n", name, "-f", public_directory / "squid.conf"]
        return RealProxy(self._processes, command, address)

    def ssh_tunnel(self, upstream: str, direction: str) -> RealProxy:
        """Start an SSH server, and a client that forwards a port with the option `direction`, `-L` or `-R`."""
        sshd, ssh, keygen = map(find_program, ("sshd", "ssh", "ssh-keygen"))
        is_root = os.geteuid() == 0
        if is_root:
            Path("/run/sshd").mkdir(exist_ok=True)  # The server does not start without it.
        key = self._directory / "ssh-key"
        assert self._processes.shell(f"{keygen} -q -t ed25519 -N '' -f {key}").wait() == 0
        login = free_address()
        settings = [f"ListenAddress={login}", f"AuthorizedKeysFile={key}.pub", "StrictModes=no", "PidFile=none"]
        settings += ["UsePAM=yes"] if is_root else []  # Without PAM, an account without a password is locked.
        command = [sshd, "-De", "-f", "/dev/null", "-h", key, *(f"-o{setting}" for setting in settings)]
        RealProxy(self._processes, command, login)
        address = free_address()
        settings = ["StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "ExitOnForwardFailure=yes"]
        command = [ssh, "-N", "-F", "/dev/null", "-i", key, *(f"-o{setting}" for setting in settings)]
        return RealProxy(self._processes, [*command, direction, f"{address}:{upstream}", f"ssh://{login}"], address)
