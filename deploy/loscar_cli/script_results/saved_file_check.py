"""Checks whether the files that a training script wrote hold the run's final model.

Libraries add prefixes to the names of tensors, rename them, and split them over several files. A parameter therefore
counts as saved if any file has a tensor with its values, whatever that tensor's name is.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from loscar_cli.script_results.checkpoint_reader import BFLOAT16, SavedTensor, read_tensors

CHUNK_VALUES = 1 << 18
"""Number of values that are compared at a time, to bound memory use."""

NUM_SAMPLES = 64
"""Number of leading values by which the candidates for a parameter are chosen among the tensors of its shape."""

FLOAT32_TOLERANCE = 1e-6
"""Accepted difference, relative to the largest value. The final round rounds even the model of a single worker."""

OPTIMIZER_STATE_NAME = re.compile(r"(^|\.)state\.\d+\.")


class DifferingFile(NamedTuple):
    """A file with other weights than the final model's, and the L2 norm of the difference relative to the model's."""

    path: Path
    distance: float


def find_differing_file(parameters: Mapping[str, SavedTensor], paths: Iterable[Path]) -> DifferingFile | None:
    """Return the newest file that has other values for a parameter whose final values are in none of the files.

    Args:
        parameters: The trained parameters of the final model, by name.
        paths: The files that the script wrote, oldest first. Files that hold no weights of this model are ignored.
    """
    parameters = {name: tensor for name, tensor in parameters.items() if tensor.size}
    unsaved = set(parameters)
    differing = []
    for path in reversed(list(paths)):
        with suppress(OSError):  # Another worker may be overwriting the file.
            equal, counterparts = _compare_file(parameters, path)
            unsaved -= equal
            differing.append((path, counterparts))
        if not unsaved:
            return None
    for path, counterparts in differing:
        if unsaved & counterparts.keys():
            with suppress(OSError):
                return DifferingFile(path, _distance((parameters[name], saved) for name, saved in counterparts.items()))
    return None


def _compare_file(parameters: Mapping[str, SavedTensor], path: Path) -> tuple[set[str], dict[str, SavedTensor]]:
    """Return the names of the parameters whose values are in a file, and the file's versions of other parameters."""
    saved = {name: tensor for name, tensor in read_tensors(path).items() if not OPTIMIZER_STATE_NAME.search(name)}
    equal, nearest = _match_values(parameters, saved.values())
    used = set(equal.values())
    unused = {name: tensor for name, tensor in saved.items() if tensor not in used}
    counterparts = _match_names({name: parameters[name] for name in nearest}, unused)
    if not counterparts:
        # The names are of no help, as in a list of moving averages. Equal shapes may be chance unless they are many.
        nearest = {name: tensor for name, tensor in nearest.items() if tensor not in used}
        if 2 * sum(tensor.size for tensor in nearest.values()) > sum(tensor.size for tensor in parameters.values()):
            counterparts = nearest
    return set(equal), counterparts


def _match_values(
    parameters: Mapping[str, SavedTensor], saved: Iterable[SavedTensor]
) -> tuple[dict[str, SavedTensor], dict[str, SavedTensor]]:
    """Compare each parameter with the saved tensors of its shape.

    Returns:
        The saved tensors that equal a parameter, and for the other parameters the most similar saved tensors. Both are
            keyed by the parameter's name.
    """
    by_shape: dict[tuple[int, ...], list[SavedTensor]] = defaultdict(list)
    for tensor in saved:
        by_shape[tensor.shape].append(tensor)
    shapes = {parameter.shape for parameter in parameters.values()} & by_shape.keys()
    samples = {shape: np.stack([tensor.read(0, NUM_SAMPLES) for tensor in by_shape[shape]]) for shape in shapes}
    equal, nearest = {}, {}
    for name, parameter in parameters.items():
        if parameter.shape not in shapes:
            continue
        candidates = by_shape[parameter.shape]
        expected = parameter.read(0, NUM_SAMPLES)
        errors = np.abs(samples[parameter.shape] - expected).max(axis=1)
        max_error = 2 * BFLOAT16.relative_error * np.abs(expected).max() + FLOAT32_TOLERANCE
        plausible = (candidates[index] for index in np.flatnonzero(errors <= max_error))
        match = next((tensor for tensor in plausible if _is_equal(parameter, tensor)), None)
        if match is None:
            nearest[name] = candidates[errors.argmin()]
        else:
            equal[name] = match
    return equal, nearest


def _match_names(parameters: Mapping[str, SavedTensor], saved: Mapping[str, SavedTensor]) -> dict[str, SavedTensor]:
    """Return for each parameter a saved tensor of the same shape whose name differs only in a prefix, if any."""
    by_suffix = {(suffix, tensor.shape): tensor for name, tensor in saved.items() for suffix in _suffixes(name)}
    by_name = {(name, tensor.shape): tensor for name, tensor in saved.items()}
    matches = {}
    for name, parameter in parameters.items():
        shape = parameter.shape
        same_or_shorter = (by_name.get((suffix, shape)) for suffix in _suffixes(name))
        match = next(filter(None, same_or_shorter), by_suffix.get((name, shape)))
        if match is not None:
            matches[name] = match
    return matches


def _suffixes(name: str) -> list[str]:
    """Return a dotted name, followed by what remains of it after removing one leading part after another."""
    parts = name.split(".")
    return [".".join(parts[start:]) for start in range(len(parts))]


def _iter_chunks(*tensors: SavedTensor) -> Iterator[list[NDArray[np.float32]]]:
    for start in range(0, tensors[0].size, CHUNK_VALUES):
        yield [tensor.read(start, CHUNK_VALUES) for tensor in tensors]


def _is_equal(parameter: SavedTensor, saved: SavedTensor) -> bool:
    """Return whether `saved` has the values of `parameter`, apart from the rounding to its dtype."""
    for expected, actual in _iter_chunks(parameter, saved):
        tolerance = saved.format.absolute_error + FLOAT32_TOLERANCE * np.abs(expected).max()
        if not np.allclose(actual, expected, saved.format.relative_error, tolerance):
            return False
    return True


def _distance(pairs: Iterable[tuple[SavedTensor, SavedTensor]]) -> float:
    """Return the L2 norm of the differences within the pairs, relative to the norm of their first tensors."""
    squared_error = squared_norm = 0.0
    for pair in pairs:
        for expected, actual in _iter_chunks(*pair):
            squared_error += np.square(actual - expected, dtype=float).sum()
            squared_norm += np.square(expected, dtype=float).sum()
    return math.sqrt(squared_error / squared_norm) if squared_norm else math.inf
