"""The part of a deployment that Compose cannot do by itself: selecting the run, and starting and ending it.

No program runs on the host, so the containers learn about each other from the engine's DNS server. The Compose files
give them network aliases, which resolve to one address for each running container.
"""

from __future__ import annotations

import socket
import time
from ipaddress import ip_address, ip_network
from threading import Event

from loscar_cli.log_format import WarningLine, announce
from loscar_cli.run_dir.writer import RunDirectory
from loscar_container.project import CURRENT_RUN_FILE, Project
from loscar_container.supervisor import Supervisor
from loscar_core.errors import ConfigError

SERVERS_ALIAS, WORKERS_ALIAS = "servers.invalid.", "workers.invalid."
"""No real host has this top-level domain (RFC 2606)."""

POLL_INTERVAL_S = 0.5

MAX_START_GAP_S = 5.0
"""Compose starts the next worker's container within this time. A later one joins the run while it trains."""

MAX_RESTART_S = 20.0
"""A container that has been gone for this long is not being restarted."""


def count_containers(alias: str) -> int:
    """Return the number of running containers that have a network alias."""
    try:
        # The engine passes an unknown name on to the host's resolver, and some VPNs answer every name.
        network = ip_network(f"{socket.gethostbyname(socket.gethostname())}/16", strict=False)
        return sum(ip_address(address) in network for address in socket.gethostbyname_ex(alias)[2])
    except OSError:
        return 0


def is_run_in_progress() -> bool:
    """Return whether containers of an earlier `docker compose up` are still running."""
    return any(map(count_containers, (SERVERS_ALIAS, WORKERS_ALIAS)))


def keep_current_run(project: Project) -> None:
    """Prepare for containers that are added to the running ones. Raises ConfigError if those have another run."""
    current = project.root / CURRENT_RUN_FILE
    if not current.exists() or current.read_text() != project.run_dir.name:
        raise ConfigError(
            "containers of a finished run, or of another script or settings, are still running"
        ).with_hint("run `docker compose down`, and then repeat the command")
    # After all workers have failed, the main worker may have new files and requirements, for which the others wait.
    if not count_containers(WORKERS_ALIAS):
        project.file_list.unlink(missing_ok=True)
    announce(f"Continuing {project.run_dir.name}.")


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


def stop_after_workers(project: Project, supervisor: Supervisor, is_unneeded: Event) -> None:
    """Set `is_unneeded` and stop the server once all workers have exited, so that `docker compose up` returns."""
    expected = 1
    complete_s = time.monotonic() + MAX_RESTART_S  # When the `expected` containers were last running.
    while True:
        running = count_containers(WORKERS_ALIAS)
        is_finished = project.done_marker.exists() and RunDirectory.is_complete(project.run_dir)
        if is_finished and not running:
            break

        if running >= expected:
            expected = running
            complete_s = time.monotonic()
        elif time.monotonic() > complete_s + MAX_RESTART_S:
            expected = running
            if not running:
                announce(WarningLine("No worker is left. Correct any error above, and repeat the command."))
                break
            if not RunDirectory.is_complete(project.run_dir):
                announce(
                    WarningLine("A worker has stopped. After an error, press Ctrl+C, correct it, and start again.")
                )
        time.sleep(POLL_INTERVAL_S)

    is_unneeded.set()
    supervisor.terminate_command()
