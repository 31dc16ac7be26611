"""This machine's files that all hosts of one command use: the project, the records and the server's addresses."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from loscar_cli.hosts.fleet_record import FleetRecord
from loscar_cli.hosts.project_files import ProjectFiles
from loscar_cli.hosts.remote.workspace import TUNNEL_PLACEHOLDER
from loscar_cli.monitor.dashboard.link import LINK_FILE, format_dashboard_line, write_link
from loscar_core.project.used_files import UsedFiles
from loscar_core.system.atomic_files import write_atomic
from loscar_proto.rpc.address import is_loopback, parse_address
from loscar_proto.rpc.join_url import JoinUrl, JoinUrlIssuer

log = logging.getLogger("loscar")


@dataclass(frozen=True)
class FleetFiles:
    """The files, and what the command has found in them at its start.

    Attributes:
        used_files: The run's record of the files that its scripts have used.
        protected: Paths of this machine that a host's results must not change.
        is_new_run: Whether the command begins the run.
        is_untrained: Whether the run has no checkpoint, so that no script needs the files of an earlier start.
        changed_files: A clause that names the run's inputs that have changed while it is going on, or None.
        server_port, dashboard: Where this machine makes a main host's server and dashboard available, if it does.
        shows_dashboard: Whether that lasts long enough for the user to get the dashboard's link.
    """

    record: FleetRecord
    files: ProjectFiles
    used_files: UsedFiles
    protected: Collection[Path]
    wheel_dir: Path
    run_dir: Path
    is_new_run: bool
    is_untrained: bool
    changed_files: str | None
    server_port: int
    dashboard: str
    shows_dashboard: bool

    @property
    def _url_files(self) -> tuple[Path, Path]:
        """The server's join URLs for other machines and for this one. A local server writes them itself."""
        return self.run_dir.with_name(JoinUrlIssuer.URL_FILE), self.run_dir.with_name(JoinUrlIssuer.LOCAL_URL_FILE)

    def write_server_addresses(self, join_url: str, local_url: str) -> None:
        for path, url in zip(self._url_files, (join_url, local_url), strict=True):
            write_atomic(path, f"{url}\n")

    def write_dashboard_link(self, token: str) -> str:
        """Save the link to a main host's dashboard at its forwarded address, and return the line that announces it."""
        url = f"http://{self.dashboard}/"
        file = self.run_dir.with_name(LINK_FILE)
        write_link(file, url, token)
        return format_dashboard_line(url, file)

    def remove_server_addresses(self) -> None:
        for path in (*self._url_files, self.run_dir.with_name(LINK_FILE)):
            path.unlink(missing_ok=True)

    def read_local_url(self) -> JoinUrl:
        return JoinUrl.parse(self._url_files[1].read_text().strip())

    def read_hosts_url(self) -> str:
        """Return the hosts' join URL, with `TUNNEL_PLACEHOLDER`."""
        url = JoinUrl.parse(self._url_files[0].read_text().strip())
        addresses = [address for address in url.split(",") if not is_loopback(parse_address(address, "server")[0])]
        # With a connection through NAT, no host depends on this machine.
        addresses = [*(addresses or [url]), url.iroh] if url.iroh else [*addresses, TUNNEL_PLACEHOLDER]
        return f"loscar://{','.join(addresses)}/{url.fingerprint}.{url.token}"

    def log_notice(self, host: str, text: str) -> None:
        """Record an event that asks for no action."""
        log.debug("%s: %s", host, text)
        with suppress(OSError), (self.run_dir / "logs" / "hosts.log").open("a", encoding="utf-8") as file:
            file.write(f"{time.strftime('%F %T')} {host}: {text}\n")
