"""Lists the private interfaces of PyTorch that the worker uses, and checks that the installed version has them.

`loscar.join` and `loscar.attach` call `check_private_api` first. Other modules import private names from here, so that
a PyTorch version without one of them causes that error, and not an ImportError.
`patch_table` lists the attributes that the worker replaces.
"""

from __future__ import annotations

import functools
import inspect
import pkgutil
from collections.abc import Callable, Iterator
from types import CellType
from typing import Any

import torch

from loscar_core.errors import ConfigError

PRIVATE_NAMES = {
    "torch._C:DisableTorchFunctionSubclass": "replayed outputs",
    "torch._C:_current_autograd_node": "optimizers that step inside the backward pass",
    "torch._C:_current_graph_task_id": "optimizers that step inside the backward pass",
    "torch._C:_get_privateuse1_backend_name": "the names of devices",
    "torch._C:_is_tracing": "batch fingerprints",
    "torch._compile:_disable_dynamo": "hooks that torch.compile must not trace",
    "torch._utils:ExceptionWrapper": "batches that are loaded late",
    "torch.autograd:Variable._execution_engine": "optimizers that step inside the backward pass",
    "torch.autograd:_engine_run_backward": "the loss of a loop that reports none",
    "torch.mps:_get_default_mps_generator": "random numbers on Apple GPUs",
    "torch.nn.modules.batchnorm:_NormBase": "the statistics of normalization layers",
    "torch.nn:Module._call_impl": "intercepted forward passes",
    "torch.nn:Module._compiled_call_impl": "intercepted forward passes",
    "torch.utils._pytree:tree_map_only": "nested inputs and outputs",
    "torch.utils.data.dataloader:_BaseDataLoaderIter.__next__": "batch fingerprints",
    "torch.utils.data.dataloader:_BaseDataLoaderIter._next_index": "the order of the samples",
    "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter._try_put_index": "batches that are not loaded",
    "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter._get_data": "batches that are loaded late",
    "torch.utils.data._utils.fetch:_MapDatasetFetcher": "batches that are loaded late",
    "torch.nn:Module._apply": "casts of the model after its training",
    "torch:Tensor._make_subclass": "stand-ins",
    "torch:Tensor._version": "changes of tensors",
    "torch:_foreach_add_": "drift correction",
}
"""What each name is needed for. `_find_missing` also checks the attributes of instances, and `find_update_rule`."""

CUDA_GRAPH_TREES = "torch._inductor.cudagraph_trees"
"""A module that takes seconds to import, so only the tests check it."""

MODULE_ATTRIBUTES = (
    "_buffers",
    "_forward_hooks",
    "_forward_pre_hooks",
    "_modules",
    "_non_persistent_buffers_set",
    "_parameters",
)
SCALER_ATTRIBUTES = ("_per_optimizer_states", "_scale")
LOADER_ITERATOR_ATTRIBUTES = (
    "_auto_collation",
    "_collate_fn",
    "_base_seed",
    "_dataset",
    "_index_sampler",
    "_num_workers",
    "_num_yielded",
    "_persistent_workers",
    "_sampler_iter",
)
PROCESS_ITERATOR_ATTRIBUTES = (
    "_in_order",
    "_index_queues",
    "_prefetch_factor",
    "_send_idx",
    "_shutdown",
    "_task_info",
    "_tasks_outstanding",
)
"""The further attributes of an iterator with processes."""


def find_update_rule(step: Callable[..., Any]) -> CellType | None:
    """Return the variable through which PyTorch's hook runner calls the `step` that an optimizer's class defines.

    Schedulers and Accelerate keep their own references to `step`, so replacing the attribute would not reach them. All
    of those references lead to the function that runs the hooks, which holds the update rule in its closure.
    """
    hook_runner = inspect.unwrap(step, stop=lambda function: "func" in function.__code__.co_freevars)
    cells = dict(zip(hook_runner.__code__.co_freevars, hook_runner.__closure__ or (), strict=True))
    return cells.get("func")


def _find_missing_process_attributes() -> list[str]:
    """Search the code of an iterator with processes for its attributes, because an instance would start a process."""
    cls = getattr(torch.utils.data.dataloader, "_MultiProcessingDataLoaderIter", object)
    methods = (inspect.unwrap(method) for _, method in inspect.getmembers(cls, inspect.isfunction))
    names = {name for method in methods for name in method.__code__.co_names}
    if "in_order" not in inspect.signature(torch.utils.data.DataLoader.__init__).parameters:
        names.add("_in_order")  # Before PyTorch 2.6, all loaders keep the order.
    return [name for name in PROCESS_ITERATOR_ATTRIBUTES if name not in names]


def _find_missing() -> Iterator[str]:
    for name in PRIVATE_NAMES:
        try:
            pkgutil.resolve_name(name)
        except (ImportError, AttributeError):
            yield name.replace(":", ".")
    yield from (f"torch.nn.Module.{name}" for name in MODULE_ATTRIBUTES if name not in vars(torch.nn.Module()))
    scaler = torch.amp.GradScaler("cpu")
    yield from (f"torch.amp.GradScaler.{name}" for name in SCALER_ATTRIBUTES if not hasattr(scaler, name))
    if not hasattr(getattr(torch._C._functions, "MulBackward0", None), "_raw_saved_self"):
        yield "the `_raw_saved_` attributes of autograd nodes"

    # Without a generator of its own, the loader would advance the script's.
    iterator = iter(
        torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.ones(1)), generator=torch.Generator())
    )
    yield from (f"a loader's iterator.{name}" for name in LOADER_ITERATOR_ATTRIBUTES if not hasattr(iterator, name))
    yield from (f"a loader's iterator.{name}" for name in _find_missing_process_attributes())
    add_hooks = getattr(torch.optim.Optimizer, "profile_hook_step", None)
    if add_hooks is None or find_update_rule(add_hooks(lambda: None)) is None:
        yield "the variable `func` in torch.optim.Optimizer.profile_hook_step"


@functools.cache
def check_private_api() -> None:
    """Raise ConfigError if the installed PyTorch lacks a private interface that the worker needs."""
    missing = list(_find_missing())
    if missing:
        raise ConfigError(
            f"PyTorch {torch.__version__} is not supported, because it lacks {', '.join(missing)}"
        ).with_hint("install PyTorch 2.4 to 2.16, or a newer version of LOSCAR")


try:
    from torch._C import DisableTorchFunctionSubclass
    from torch._compile import _disable_dynamo as disable_dynamo
    from torch._utils import ExceptionWrapper
    from torch.nn.modules.batchnorm import _NormBase as NormBase
    from torch.utils import _pytree as pytree
    from torch.utils.data._utils.fetch import _MapDatasetFetcher as MapDatasetFetcher
    from torch.utils.data.dataloader import _BaseDataLoaderIter as LoaderIterator
except ImportError:
    check_private_api()
    raise

__all__ = [
    "DisableTorchFunctionSubclass",
    "ExceptionWrapper",
    "LoaderIterator",
    "MapDatasetFetcher",
    "NormBase",
    "check_private_api",
    "disable_dynamo",
    "find_update_rule",
    "pytree",
]
