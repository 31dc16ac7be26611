"""Tests of a loop that calls `loscar.join`, when it or a server without options is restarted."""

from __future__ import annotations

import random
import signal

import torch
from torch import nn

import loscar
from tests.harness.processes.commands import Processes, free_address, status_of, wait_until


def test_seed_differs_for_each_worker_and_start_of_a_seeded_script(processes: Processes) -> None:
    address = processes.server("--min-workers", "1").address
    seeds = set()
    for name in ("first", "second", "first"):
        torch.manual_seed(0)
        random.seed(0)
        session = loscar.join(address, nn.Linear(2, 1), name=name)
        seeds |= {session.seed for _ in range(2)}
        session.close()
    assert len(seeds) == 3


def test_server_without_a_name_recovers_its_run_after_a_crash(processes: Processes) -> None:
    address = free_address()
    server = processes.server("--min-workers", "1", listen=address)
    with loscar.join(address, nn.Linear(2, 1)) as session:

        def train_rounds() -> None:
            last_round = session.round + 5
            wait_until(lambda: session.step() or session.round > last_round, "five rounds")

        train_rounds()
        run_id = session.status.run_id
        server.signal(signal.SIGKILL)
        server.wait()
        processes.server("--min-workers", "1", listen=address)
        train_rounds()
        assert status_of(address).run_id == run_id
