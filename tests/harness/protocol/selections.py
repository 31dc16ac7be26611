"""The coordinates of a round as an index array, whichever way the round selects them."""

from __future__ import annotations

from loscar_core.selection.selectors import Indices, SelectionKind, as_indices, select_indexer


def select(kind: SelectionKind, seed: int, round_: int, num_parameters: int, count: int) -> Indices:
    return as_indices(select_indexer(kind, seed, round_, num_parameters, count))
