"""Saves and resumes the workers of a simulated cluster, and accounts for their progress."""

from __future__ import annotations

from typing import Any

import numpy as np
from cluster import Cluster, SimWorker
from numpy.typing import NDArray

from loscar_core.worker.checkpoint import export_worker, import_worker
from loscar_proto.formats.checkpoint import decode_worker_state, encode_worker_state

Arrays = dict[str, NDArray[Any]]


def save_worker(worker: SimWorker) -> tuple[Arrays, np.ndarray]:
    """Merge pending updates as a session does, then return the encoded checkpoint and the local weights."""
    worker.merge()
    return encode_worker_state(export_worker(worker.engine)), worker.live.copy()


def resume_worker(cluster: Cluster, dead: SimWorker, saved: tuple[Arrays, np.ndarray]) -> SimWorker:
    """Crash the worker `dead`, and return a connected successor that starts from the checkpoint `saved`."""
    arrays, live = saved
    successor = cluster.crash(dead, noticed=cluster.random.random() < 0.5)
    import_worker(successor.engine, decode_worker_state(arrays))
    successor.resumed = True
    successor.live = live.copy()
    assert cluster.oracle is not None
    for taken in cluster.oracle.contributions.get(dead.engine.membership.incarnation, []):
        if any(record.plan == taken.plan for record in successor.engine.contribution_log.all_records()):
            cluster.oracle.contributions.setdefault(successor.engine.membership.incarnation, []).append(
                taken
            )  # It may be resent.
    cluster.connect(successor)
    return successor


def accounted_progress(cluster: Cluster, *incarnations: SimWorker) -> np.ndarray:
    """Return a worker's progress per coordinate that is in the global model or still unsent."""
    assert cluster.oracle is not None
    last = incarnations[-1]
    node = cluster.oracle.node_of(last.engine.replica)
    assert node is not None
    last.merge()
    total = last.live.astype(np.float64) - last.engine.replica.vector
    for incarnation in {w.engine.membership.incarnation for w in incarnations}:
        total = total + node.included_sum.get(incarnation, 0.0)
    return total
