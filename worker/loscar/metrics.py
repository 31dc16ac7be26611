"""A worker's metrics for Prometheus, collected at each scrape.

Imported only when `--metrics` is given: prometheus_client belongs to the extra `loscar[metrics]`. In your own training
loop:

    metrics = WorkerMetrics()
    with loscar.join("host:50051", model, on_round=metrics.merged) as session:
        metrics.joined(session)
        prometheus_client.REGISTRY.register(metrics)

and call `metrics.stepped(seconds)` after each step to measure step times.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from importlib import metadata

from prometheus_client import Histogram, Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily
from prometheus_client.registry import Collector

from loscar.round_record import RoundRecord
from loscar.session import Session

STEP_SECONDS_BUCKETS = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0)
MERGE_SECONDS_BUCKETS = (0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0)
STEP_COUNT_BUCKETS = (0, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000)

_COUNTERS: dict[str, tuple[str, Callable[[Session], float]]] = {
    "steps": ("Optimizer steps taken.", lambda s: s.steps),
    "idle_seconds": ("Time that training waited for synchronization, excluding the final round.", lambda s: s.idle_s),
    "overhead_seconds": ("Training thread time spent on synchronization, excluding waits.", lambda s: s.overhead_s),
    "contributions_sent": ("Contributions taken from the model for a round.", lambda s: s.contributions["sent"]),
    "sent_payload_bytes": ("Payload bytes of contributions, excluding framing.", lambda s: s.bytes_up),
    "received_payload_bytes": ("Payload bytes of aggregates, excluding framing.", lambda s: s.bytes_down),
    "reconnects": ("Reconnections after a lost connection.", lambda s: s.reconnects),
}
_GAUGES: dict[str, tuple[str, Callable[[Session], float]]] = {
    "run_seconds": ("Seconds since the first round of the run opened.", lambda s: s.elapsed_s),
    "idle_ratio": ("Fraction of this worker's run time that training spent waiting.", lambda s: s.idle_fraction),
    "round": ("Last round that this worker has committed.", lambda s: s.position.round),
    "term": ("Server term of the last committed round.", lambda s: s.position.term),
    "connected": ("1 while the worker is connected to a server, otherwise 0.", lambda s: s.connected),
}


class WorkerMetrics(Collector):
    """The metrics of one worker; docs/metrics.md describes each of them.

    The series are the same from the first scrape on, even before the worker has joined, except for the round trip's
    time, which appears once it was measured.
    """

    def __init__(self) -> None:
        self._session: Session | None = None
        self._version = metadata.version("loscar")

        def histogram(name: str, text: str, buckets: tuple[float, ...]) -> Histogram:
            return Histogram(f"loscar_worker_{name}", text, buckets=buckets, registry=None)

        self._step_seconds = histogram(
            "step_seconds", "Duration of an optimizer step, excluding synchronization and waits.", STEP_SECONDS_BUCKETS
        )
        self._merge_seconds = histogram(
            "merge_seconds", "Time that the merge of a round blocked the training thread.", MERGE_SECONDS_BUCKETS
        )
        self._overlap_steps = histogram(
            "overlap_steps", "Steps from a contribution's snapshot to the merge of its round.", STEP_COUNT_BUCKETS
        )
        self._local_steps = histogram(
            "local_steps", "Steps from the previous merge to a contribution's snapshot.", STEP_COUNT_BUCKETS
        )
        self.record_step = self._step_seconds.observe
        """Called by the training thread with every step's seconds."""

    def set_session(self, session: Session) -> None:
        """Set the session to report on."""
        self._session = session

    def record_round(self, record: RoundRecord) -> None:
        """A round was merged."""
        self._merge_seconds.observe(record.merge_s)
        if record.snapshot_s is not None:
            self._overlap_steps.observe(record.overlap_steps)
            self._local_steps.observe(record.local_steps)

    def describe(self) -> Iterator[Metric]:
        return self.collect()

    def collect(self) -> Iterator[Metric]:
        session = self._session
        for histogram in (self._step_seconds, self._merge_seconds, self._overlap_steps, self._local_steps):
            yield from histogram.collect()
        for kind, figures in ((CounterMetricFamily, _COUNTERS), (GaugeMetricFamily, _GAUGES)):
            for name, (text, of) in figures.items():
                yield kind(f"loscar_worker_{name}", text, 0 if session is None else of(session))
        ledger = GaugeMetricFamily(
            "loscar_worker_contributions",
            "Number of contributions, by outcome. A recovery can change the outcome of a contribution.",
            labels=["outcome"],
        )
        for outcome in ("included", "deferred", "outstanding"):
            ledger.add_metric([outcome], 0 if session is None else session.contributions[outcome])
        yield ledger
        yield GaugeMetricFamily(
            "loscar_worker_rtt_seconds",
            "Round-trip time of the last heartbeat.",
            None if session is None else session.rtt_s,
        )
        names = {"run_id": "", "worker": ""} if session is None else {"run_id": session.run_id, "worker": session.name}
        info = {"version": self._version, **names}
        yield InfoMetricFamily("loscar_worker", "Version, run ID and worker name (empty before joining).", info)
