"""What a script's data loaders have yielded."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from loscar._sync.splitting.batch_fingerprint import SampleSelection


@dataclass(slots=True)
class LoadedBatches:
    """`BatchLoading` writes this record, and the loop takes each batch from it.

    Attributes:
        has_loaded: Whether a loader has yielded a batch outside of an evaluation.
        dataset: The dataset that a loader has read most recently, or None.
        batch: What a loader has yielded since the last pass began, or None.
        samples: The samples of that batch, or None if they are unknown.
        position: The index of a loader's latest batch and its number of batches, or None if unknown.
        first_pass: Number of passes before that loader's current epoch.
        early_passes: Number of passes before joining, by the ID of their thread.
    """

    has_loaded: bool = False
    dataset: object = None
    batch: object = None
    samples: SampleSelection | None = None
    position: tuple[int, int] | None = None
    first_pass: int = 0
    early_passes: Counter[int] = field(default_factory=Counter)

    def take(self) -> tuple[object, SampleSelection | None]:
        """Return the batch and its samples, and forget them."""
        result = self.batch, self.samples
        self.batch = self.samples = None
        return result
