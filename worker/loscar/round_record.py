"""The record that a worker creates for each round that it merges into its model."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RoundRecord:
    """Timing and traffic of one merged round, as passed to the `on_round` callback of `loscar.join`.

    In a round, the worker captures some of its weights, sends them as its contribution, keeps training, and later
    merges the server's aggregate into its model. Points in time are seconds since the start of the run.

    Attributes:
        round: Number of the round, starting at 1.
        kind: Type of the round in lower case, such as "train" or "final".
        steps: Total number of optimizer steps that this worker had taken at the merge.
        local_steps: Steps between the previous merge and the contribution, or 0 if there was no contribution.
        overlap_steps: Steps between the contribution and the merge, or 0 if there was no contribution.
        captured_s: Time at which the weights were captured, or None if there was no contribution.
        received_s: Time at which the aggregate was ready to be merged.
        merged_s: Time at which the merge was complete.
        merge_s: Seconds for which the merge blocked the training thread.
        waited_s: Seconds for which the training thread waited for the server since the previous record.
        waits: Start and end time of each of these waits.
        included: Whether the aggregate includes this worker's contribution.
        bytes_up: Total payload bytes that this worker has sent to the round's server.
        bytes_down: Total payload bytes that this worker has received from the round's server.
        distance: Distance between the local model and the average after the merge, for methods that keep the workers
            apart (`dppf`). None for other methods.
        shard: Index of the server that ran the round, if the model is split across several servers.

    Example:
        >>> records = []
        >>> session = loscar.join(address, model, on_round=records.append)
        >>> while not records:
        ...     session.step(train_step())
        >>> records[0].kind
        'train'
        >>> session.close()
    """

    round: int
    kind: str
    steps: int
    local_steps: int
    overlap_steps: int
    captured_s: float | None
    received_s: float
    merged_s: float
    merge_s: float
    waited_s: float
    waits: tuple[tuple[float, float], ...]
    included: bool
    bytes_up: int
    bytes_down: int
    distance: float | None = None
    shard: int = 0
