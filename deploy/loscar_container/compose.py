"""The part of a deployment that Compose cannot do by itself: selecting the run, and starting and ending it.

No program runs on the host, so the containers learn about each other from the engine's DNS server. The Compose files
give them network aliases, which resolve to one address for each running container.
"""

from __future__ import annotations

import os
import socket
import time

from loscar_cli.log_format import announce
from loscar_cli.run_dir.writer import RunDirectory
from loscar_cli.tls.join_urls import load_join_url_issuer
from loscar_container.project import Project, wait_for_file
from loscar_container.supervisor import Supervisor

SERVERS_ALIAS, WORKERS_ALIAS = "servers.invalid.", "workers.invalid."
"""No DNS server outside the engine answers for this top-level domain (RFC 2606)."""

POLL_INTERVAL_S = 0.5

MAX_START_GAP_S = 5.0
"""Compose starts the next worker's container within this time. A later one joins the run while it trains."""


def count_containers(alias: str) -> int:
    """Return the number of running containers that have a network alias."""
    try:
        return len(socket.gethostbyname_ex(alias)[2])
    except OSError:
        return 0


def is_run_in_progress() -> bool:
    """Return whether containers of an earlier `docker compose up` are still running."""
    return any(map(count_containers, (SERVERS_ALIAS, WORKERS_ALIAS)))


def wait_for_worker_containers() -> int:
    """Wait until Compose has started the workers' containers, and return their number, which is at least 1."""
    count = 0
    deadline_s = time.monotonic() + 4 * MAX_START_GAP_S
    while time.monotonic() < deadline_s:
        if (running := count_containers(WORKERS_ALIAS)) > count:
            count = running
            deadline_s = time.monotonic() + MAX_START_GAP_S
        time.sleep(POLL_INTERVAL_S)
    return max(1, count)


def announce_dashboard(project: Project) -> None:
    """Wait until the server listens, and print the address at which the host reaches its dashboard."""
    wait_for_file(project.listening_marker)
    token = load_join_url_issuer(project.state_dir).dashboard_token
    announce(f"Dashboard: http://127.0.0.1:{os.environ.get('LOSCAR_DASHBOARD_PORT') or 8080}/#token={token}")


def stop_after_workers(project: Project, supervisor: Supervisor) -> None:
    """Stop the server once the run has finished and no worker needs it, so that `docker compose up` returns."""
    wait_for_file(project.done_marker)
    while not RunDirectory.is_complete(project.run_dir) or count_containers(WORKERS_ALIAS):
        time.sleep(POLL_INTERVAL_S)
    supervisor.terminate_command()
