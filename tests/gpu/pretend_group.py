"""Collectives for processes with pretend GPUs, which run Gloo on host copies of the tensors."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import _create_work_from_future
from torch.futures import Future


class Group(dist.ProcessGroup):
    """A process group with the collectives that DistributedDataParallel and LOSCAR need."""

    def __init__(self, store: dist.Store, rank: int, size: int, timeout: timedelta) -> None:
        super().__init__(rank, size)
        self._gloo = dist.ProcessGroupGloo(store, rank, size, timeout)

    @torch.no_grad()
    def _run_on_host(self, call: Callable[[list[Tensor], Any], Any], tensors: list[Tensor], options: Any) -> dist.Work:
        hosts = [tensor.cpu() for tensor in tensors]
        call(hosts, options).wait()
        for tensor, host in zip(tensors, hosts, strict=True):
            tensor.copy_(host)
        done: Future[list[Tensor]] = Future()
        done.set_result(tensors)
        return _create_work_from_future(done)

    def allreduce(self, tensors: list[Tensor], options: Any) -> dist.Work:
        return self._run_on_host(self._gloo.allreduce, tensors, options)

    def broadcast(self, tensors: list[Tensor], options: Any) -> dist.Work:
        return self._run_on_host(self._gloo.broadcast, tensors, options)

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], options: Any) -> dist.Work:
        def call(hosts: list[Tensor], options: Any) -> Any:
            return self._gloo.allgather([hosts], [inputs[0].cpu()], options)

        return self._run_on_host(call, outputs[0], options)
