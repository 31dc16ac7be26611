"""Tests of the server's Prometheus metrics: contribution outcomes, run state and bounded label cardinality."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import random
import threading
from collections.abc import Iterator

import numpy as np
import pytest
from prometheus_client.exposition import generate_latest
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import CollectorRegistry

from loscar_core.errors import MalformedMessageError, RejectedError
from loscar_core.protocol.messages import Heartbeat, Leave, LeaveReason, WorkerReport
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_server.metrics import ERROR_LABELS, ServerMetrics
from loscar_server.service import ParameterService
from tests.harness.processes.scraping import Scrape, check_conventions
from tests.harness.protocol.scripted_server import ScriptedServer


class MeteredServer(ScriptedServer):
    """A scripted server with metrics. Each round has two buckets: parameters and buffers."""

    def __init__(self, **options: object) -> None:
        super().__init__(buffer_size=2, **options)  # type: ignore[arg-type]
        self.metrics = ServerMetrics()
        self.service = ParameterService(self.machine, None, lambda _: None)
        self.loop = asyncio.new_event_loop()
        self.metrics.set_service(self.service, self.loop)

    def _apply_effects(self, effects: list[fx.ServerEffect]) -> list[fx.ServerEffect]:
        result = super()._apply_effects(effects)
        for effect in effects:
            if not isinstance(effect, (fx.SendToPeers, fx.CloseStream)):
                self.metrics.record(effect)
        return result

    def scrape(self) -> Scrape:
        """Return the metrics as an endpoint would serve them, parsed from the text format."""
        registry = CollectorRegistry()
        running = threading.Thread(target=self.loop.run_forever)
        running.start()
        try:
            registry.register(self.metrics)
            text = generate_latest(registry).decode()
        finally:
            self.loop.call_soon_threadsafe(self.loop.stop)
            running.join()
        return Scrape(text_string_to_metric_families(text))

    def contributions(self) -> dict[str, float]:
        """Return the nonzero contribution counts by outcome."""
        metrics = self.scrape().nonzero("loscar_server_contributions_total")
        return {dict(labels)["outcome"]: count for labels, count in metrics.items()}


@contextlib.contextmanager
def metered_server(**options: object) -> Iterator[MeteredServer]:
    server = MeteredServer(**options)
    try:
        yield server
    finally:
        server.loop.close()


# --- contributions ------------------------------------------------------------------------------------------


def test_every_contribution_has_exactly_one_outcome() -> None:
    with metered_server(limits={"round_timeout_s": 100.0}) as server:
        server.start(1, 2, 3, 4, 5, 6, 7, 8, 9)
        opened = server.now
        for peer in (1, 2, 3, 4):
            server.contribute(peer)
        server.drop(4)  # Its contribution was complete, so it counts.
        server.send(5, server.contribution(bucket=0))  # Worker 5 sends only one bucket and is late.
        server.send(6, server.contribution(bucket=0))
        server.drop(6)
        server.send(7, server.contribution(values=np.full(8, np.nan, np.float32).tobytes()))
        server.send(8, Leave(LeaveReason.FAILED, "worker error"))
        assert server.contributions() == {}, "nothing is counted while the round is open"
        server.tick(opened + 100)  # Worker 9 has sent nothing.
        assert server.round == 1
        [committed] = server.logged(fx.RoundCommitted)
        assert server.contributions() == {"included": 4, "incomplete": 5}
        assert sum(server.contributions().values()) == committed.members == 9
        metrics = server.scrape()
        assert metrics.value("loscar_server_round_seconds_count") == 1
        assert metrics.value("loscar_server_round_seconds_sum") == 100
        assert metrics.value("loscar_server_round_seconds_bucket", le="60.0") == 0
        assert metrics.value("loscar_server_round_seconds_bucket", le="120.0") == 1
        assert metrics.value("loscar_server_rounds_total", kind="train") == 1
        # The next round expects three workers and adds no outcomes for the previous round.
        for peer in (1, 2, 3):
            server.contribute(peer)
        assert server.round == 2
        assert server.contributions()["included"] == 7
        assert sum(server.contributions().values()) == 12


def test_reopened_round_counts_only_its_new_members() -> None:
    """All workers leave before contributing. One of the two new workers then leaves as well."""
    with metered_server() as server:
        server.start(1, 2)
        for newcomer in (3, 4):
            server.hello(newcomer)
            server.drained(newcomer)
            server.ready(newcomer)
        server.drop(1)
        server.drop(2)
        assert server.machine.current_round is not None
        assert server.machine.current_round.reopened
        assert server.machine.current_round.members == 2
        server.contribute(3)
        server.send(4, Leave(LeaveReason.LEFT))
        assert server.round == 1
        assert server.contributions() == {"included": 1, "incomplete": 1}


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(20))
def test_outcomes_add_up_under_random_events(seed: int) -> None:
    """Members join, send single buckets, violate the protocol, leave and return in random order."""
    rng = random.Random(seed)
    with metered_server(limits={"round_timeout_s": 50.0}) as server:
        server.start(1, 2, 3)
        peers, names = {1, 2, 3}, itertools.count(4)
        for _ in range(400):
            peers = {p for p in peers if p in server.machine.members.by_peer}
            action = rng.choice(
                ["bucket"] * 6 + ["all"] * 4 + ["join", "ready", "ready", "drop", "leave", "break", "late"]
            )
            peer = rng.choice(sorted(peers)) if peers else 0
            current = server.machine.current_round
            assert current is not None
            if action == "join" or not peers:
                peer = next(names)
                server.hello(peer, name=f"w{rng.randrange(8)}")
                server.drained(peer)
                server.ready(peer)
                peers.add(peer)
            elif action == "bucket":
                server.send(peer, server.contribution(bucket=rng.randrange(len(current.buckets))))
            elif action == "all":
                server.contribute(peer)
            elif action == "ready":
                server.drained(peer)
                server.ready(peer)
            elif action == "drop":
                server.drop(peer)
            elif action == "leave":
                server.send(peer, Leave(rng.choice([LeaveReason.LEFT, LeaveReason.FAILED])))
            elif action == "break":
                server.send(peer, server.contribution(checksum=0))
            else:
                server.tick(server.now + 50)
        counts = server.contributions()
        rounds = server.logged(fx.RoundCommitted)
        assert len(rounds) > 10
        assert sum(counts.values()) == sum(r.members for r in rounds)
        assert counts["included"] == sum(len(r.included) for r in rounds)


# --- the run and its members --------------------------------------------------------------------------------


def test_gauges_match_server_machine_state() -> None:
    with metered_server(
        limits={"round_timeout_s": 100.0},
        num_parameters=100,
        config={"density": 0.25, "selection": SelectionKind.RANDOM},
    ) as server:
        before = server.scrape()
        assert before.nonzero("loscar_server_phase") == {(("phase", "waiting"),): 1}
        assert before.value("loscar_server_num_parameters") == 0
        assert math.isnan(before.value("loscar_server_max_deadline_seconds"))
        assert before.value("loscar_server_round_open_seconds") == 0
        server.start(1, 2, 3)
        server.hello(4)
        reports = [WorkerReport(steps=10, loss=1.0, idle_s=1.0, elapsed_s=4.0), WorkerReport(30, 3.0, 0.0, 4.0)]
        for peer, report in enumerate(reports, start=1):
            server.send(peer, Heartbeat(0, 0, report))
        server.contribute(1)
        server.contribute(2)
        server.tick(server.now + 100)
        metrics = server.scrape()
        assert metrics.nonzero("loscar_server_phase") == {(("phase", "running"),): 1}
        assert metrics.value("loscar_server_members", state="active") == 2
        assert metrics.value("loscar_server_members", state="suspended") == 1
        assert metrics.value("loscar_server_members", state="joining") == 1
        assert metrics.value("loscar_server_round") == 1
        assert metrics.value("loscar_server_term") == 1
        assert metrics.value("loscar_server_num_parameters") == 100
        assert metrics.value("loscar_server_round_coordinates") == server.machine.config.requested_num_coordinates(100)
        assert metrics.value("loscar_server_max_deadline_seconds") == 100
        assert metrics.value("loscar_server_round_open_seconds") >= 0
        assert metrics.value("loscar_server_mean_loss") == 2
        assert metrics.value("loscar_server_max_steps") == 30
        assert metrics.value("loscar_server_mean_idle_ratio") == 1 / 16  # Two of the four workers have reported.
        assert metrics.labels("loscar_server_info")["run_id"] == server.machine.run_id.hex()


def test_rounds_are_counted_by_kind() -> None:
    with metered_server(config={"rounds": 3}) as server:
        server.start(1)
        while server.machine.current_round is not None:
            server.contribute(1)
        metrics = server.scrape()
        kinds = {dict(labels)["kind"]: n for labels, n in metrics.nonzero("loscar_server_rounds_total").items()}
        assert kinds == {"train": 3, "final": 1}
        assert metrics.nonzero("loscar_server_phase") == {(("phase", "finished"),): 1}
        assert metrics.value("loscar_server_round_open_seconds") == 0
        assert RoundKind.END.name.lower() not in {
            dict(labels)["kind"] for n, labels in metrics.series if "kind" in dict(labels)
        }


# --- a bound on cardinality ---------------------------------------------------------------------------------


class UnknownError(Exception):
    """An error that the server does not know. A subclass of LoscarError would appear in `all_errors` in every test."""


def test_number_of_series_does_not_depend_on_peers() -> None:
    with metered_server() as server:
        first = server.scrape()
        check_conventions(first)
        server.start(1, 2)
        server.contribute(1)
        server.contribute(2)
        running = server.scrape().series
        reasons = [r for r in LeaveReason if r is not LeaveReason.FINISHED]
        for peer in range(10, 310):
            server.hello(peer, name=f"worker-{peer}-{'x' * (peer % 50)}")
            server.send(peer, Leave(reasons[peer % len(reasons)], f"detail {peer}"))
            error = (MalformedMessageError, RejectedError, UnknownError)[peer % 3](f"reason {peer}")
            server.service.admission.rejections.record(f"10.0.0.{peer}", f"name {peer}", error, 0.0)
        last = server.scrape()
        check_conventions(last)
        assert last.series == running
        named = {key for key in running if key[0] != "loscar_server_info"}
        assert {key for key in first.series if key[0] != "loscar_server_info"} == named
        assert len(last.series) < 200
        assert last.total("loscar_server_departures_total") == 300
        kinds = {dict(labels)["kind"]: n for labels, n in last.nonzero("loscar_server_rejections_total").items()}
        assert kinds == {"MalformedMessageError": 100, "RejectedError": 100, "LoscarError": 100}
        for name, labels in last.series:
            assert "worker-" not in f"{name}{labels}"


def test_labels_come_from_fixed_lists() -> None:
    with metered_server() as server:
        metrics = server.scrape()
    kinds = {dict(labels)["kind"] for name, labels in metrics.series if name == "loscar_server_rejections_total"}
    assert kinds == set(ERROR_LABELS)
    left = {dict(labels)["reason"] for name, labels in metrics.series if name == "loscar_server_departures_total"}
    assert left == {reason.value for reason in LeaveReason}


def test_nothing_is_collected_after_event_loop_closes() -> None:
    with metered_server() as server:
        loop = server.loop
    assert loop.is_closed()
    assert server.metrics.collect() == []
