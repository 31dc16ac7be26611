"""Exports a worker's metrics to Prometheus.

This module needs `prometheus_client`, which the extra `loscar[metrics]` installs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from importlib import metadata

from prometheus_client import Histogram, Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily
from prometheus_client.registry import Collector

from loscar.round_record import RoundRecord
from loscar.session import Session, SessionStatus

STEP_SECONDS_BUCKETS = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0)
MERGE_SECONDS_BUCKETS = (0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0)
STEP_COUNT_BUCKETS = (0, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000)

_COUNTERS: dict[str, tuple[str, Callable[[SessionStatus], float]]] = {
    "steps": ("Optimizer steps taken.", lambda s: s.steps),
    "idle_seconds": ("Time that training waited for synchronization, excluding the final round.", lambda s: s.idle_s),
    "overhead_seconds": ("Training thread time spent on synchronization, excluding waits.", lambda s: s.overhead_s),
    "contributions_sent": ("Contributions taken from the model for a round.", lambda s: s.contributions["sent"]),
    "sent_payload_bytes": ("Payload bytes of contributions, excluding framing.", lambda s: s.bytes_up),
    "received_payload_bytes": ("Payload bytes of aggregates, excluding framing.", lambda s: s.bytes_down),
    "reconnects": ("Reconnections after a lost connection.", lambda s: s.reconnects),
}
_GAUGES: dict[str, tuple[str, Callable[[SessionStatus], float]]] = {
    "run_seconds": ("Seconds since the first round of the run opened.", lambda s: s.elapsed_s),
    "idle_ratio": ("Fraction of this worker's run time that training spent waiting.", lambda s: s.idle_fraction),
    "round": ("Last round that this worker has committed.", lambda s: s.position.round),
    "term": ("Server term of the last committed round.", lambda s: s.position.term),
    "connected": ("1 while the worker is connected to a server, otherwise 0.", lambda s: s.connected),
}


class WorkerMetrics(Collector):
    """A Prometheus collector that reads the metrics of one worker at each scrape.

    docs/reference/metrics.md describes the metrics. All of them exist from the first scrape on, even before the worker
    has joined, except for the round-trip time, which appears once it was measured.

    Attributes:
        session: The session whose counters are exported. While it is None, all counters are 0.
        record_step: Function that takes the duration of one optimizer step in seconds and adds it to a histogram.

    Example:
        >>> from prometheus_client import CollectorRegistry
        >>> from loscar.metrics import WorkerMetrics
        >>> metrics = WorkerMetrics()
        >>> registry = CollectorRegistry()  # Or prometheus_client.REGISTRY.
        >>> registry.register(metrics)
        >>> session = loscar.join(address, model, on_round=metrics.record_round)
        >>> metrics.session = session
        >>> session.step(train_step())
        >>> metrics.record_step(0.004)
        >>> registry.get_sample_value("loscar_worker_steps_total")
        1
        >>> session.close()
    """

    def __init__(self) -> None:
        self.session: Session | None = None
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
            "overlap_steps", "Steps from a contribution to the merge of its round.", STEP_COUNT_BUCKETS
        )
        self._local_steps = histogram(
            "local_steps", "Steps from the previous merge to a contribution.", STEP_COUNT_BUCKETS
        )
        self.record_step = self._step_seconds.observe

    def record_round(self, record: RoundRecord) -> None:
        """Add a merged round to the histograms. Pass this method to `loscar.join` as `on_round`."""
        self._merge_seconds.observe(record.merge_s)
        if record.captured_s is not None:
            self._overlap_steps.observe(record.overlap_steps)
            self._local_steps.observe(record.local_steps)

    def describe(self) -> Iterator[Metric]:
        return self.collect()

    def collect(self) -> Iterator[Metric]:
        status = None if self.session is None else self.session.status
        for histogram in (self._step_seconds, self._merge_seconds, self._overlap_steps, self._local_steps):
            yield from histogram.collect()
        for family, definitions in ((CounterMetricFamily, _COUNTERS), (GaugeMetricFamily, _GAUGES)):
            for name, (help_text, read) in definitions.items():
                yield family(f"loscar_worker_{name}", help_text, 0 if status is None else read(status))
        contributions = GaugeMetricFamily(
            "loscar_worker_contributions",
            "Number of contributions, by outcome. A recovery can change the outcome of a contribution.",
            labels=["outcome"],
        )
        for outcome in ("included", "deferred", "outstanding"):
            contributions.add_metric([outcome], 0 if status is None else status.contributions[outcome])
        yield contributions
        yield GaugeMetricFamily(
            "loscar_worker_rtt_seconds",
            "Round-trip time of the last heartbeat.",
            None if status is None else status.rtt_s,
        )
        names = {"run_id": "", "worker": ""} if status is None else {"run_id": status.run_id, "worker": status.name}
        info = {"version": self._version, **names}
        yield InfoMetricFamily("loscar_worker", "Version, run ID and worker name (empty before joining).", info)
