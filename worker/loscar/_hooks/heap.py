"""Searches the objects that the garbage collector tracks."""

from __future__ import annotations

import atexit
import gc
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import chain, compress, starmap
from typing import Any, TypeVar

T = TypeVar("T")

_search_result: ContextVar[tuple[tuple[type, ...], Sequence[Any]]] = ContextVar("search_result", default=((), ()))


class _Marker:
    """An object that is older than the script's models. A search that finds it has missed none of them."""


_markers: list[_Marker] = []


def hide_existing_objects() -> None:
    """Leave PyTorch's own objects out of searches and collections. Call this before the script can have a model."""
    gc.freeze()
    _markers.append(_Marker())
    atexit.register(_unfreeze_for_triton)


def _unfreeze_for_triton() -> None:
    """Let the interpreter free all objects at its exit, if Triton would otherwise report its own as leaks."""
    if "triton" in sys.modules:
        gc.unfreeze()


def collect_garbage() -> None:
    gc.collect()


def has_instance(cls: type) -> bool:
    """Return whether an instance of exactly this class exists. For one class, that is faster than `live_instances`."""
    return any(isinstance(referrer, cls) for referrer in gc.get_referrers(cls))


def subclasses_of(cls: type) -> set[type]:
    """Return `cls` and all classes that derive from it."""
    return {cls}.union(*map(subclasses_of, type.__subclasses__(cls)))


def _search(classes: set[type]) -> list[Any]:
    """Return the objects of these exact types, including those that the script has frozen with `gc.freeze`."""
    results = _search_unfrozen(classes | {_Marker})
    if _Marker not in map(type, results) and gc.get_freeze_count():
        gc.unfreeze()
        results = _search_unfrozen(classes)
        gc.freeze()
    return [result for result in results if type(result) is not _Marker]


def _search_unfrozen(classes: set[type]) -> list[Any]:
    """Return the objects of these exact types that the garbage collector tracks.

    The list of all objects also holds the tuples that other threads are still building, which makes those threads fail.
    It is therefore filled, filtered and cleared within one call of `list`, which runs no Python code and so never lets
    another thread run. `gc.get_referrers` is safe too, but slow for the hundreds of subclasses of `nn.Module`.
    """
    identify = object.__hash__  # `id` would run the audit hooks, which are Python code.
    class_ids = set(map(identify, classes))
    objects: list[Any] = []
    fill = map(objects.extend, starmap(gc.get_objects, [()]))
    matches = compress(objects, map(class_ids.__contains__, map(identify, map(type, objects))))
    clear = starmap(objects.clear, [()])
    results = list(chain(fill, matches, clear))
    return results[1:-1]  # Without the results of `fill` and `clear`.


@contextmanager
def single_search(*bases: type) -> Iterator[None]:
    """Within this block, let `live_instances` answer for these classes from one search, which is made on entry."""
    classes = set(chain.from_iterable(map(subclasses_of, bases)))
    instances = _search(classes)
    token = _search_result.set((bases, instances))
    try:
        yield
    finally:
        _search_result.reset(token)
        instances.clear()  # The I/O thread's tasks have copied the context, and would keep all models alive.


def live_instances(cls: type[T]) -> list[T]:
    """Return all instances of `cls` in this process. A search takes a tenth of a second or more."""
    bases, instances = _search_result.get()
    if not issubclass(cls, bases):
        return _search(subclasses_of(cls))
    return [instance for instance in instances if issubclass(type(instance), cls)]
