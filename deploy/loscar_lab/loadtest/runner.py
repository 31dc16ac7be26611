"""Runs a load test: adds synthetic workers to the servers of one run in stages, and measures each stage."""

from __future__ import annotations

import asyncio
import ipaddress
import json
import os
import socket
import statistics
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import psutil

from loscar.client.connection import ConnectionOptions
from loscar_cli.launch.local_server import make_launch_settings
from loscar_cli.launch.processes import start_child
from loscar_cli.link_spec import LinkSpec
from loscar_cli.options import to_arguments
from loscar_core.errors import ConfigError, ConnectError, LimitMissedError, RunMismatchError
from loscar_core.protocol.messages import LeaveReason
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.protocol.shard import Shard
from loscar_core.server.aggregation.round_timer import (
    FIRST_TUNING_DELAY_S,
    SLOW_TUNING_INTERVAL_S,
    TUNING_INTERVAL_S,
    is_tuning_due,
)
from loscar_core.server.status import RunStatus
from loscar_core.system.kernel_loader import start_loading_kernels
from loscar_core.system.processes import ProcessUsage, list_process_tree, read_usage
from loscar_core.units import format_duration
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.loadtest.stage import (
    AbandonedStage,
    Counters,
    Stage,
    count_stalled_workers,
    count_timed_rounds,
    explain_starvation,
    measure_stage,
)
from loscar_lab.loadtest.synthetic_worker import SCRIPT_NAME, SyntheticWorker
from loscar_proto.rpc.address import format_address, parse_address
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.channel import find_server
from loscar_proto.rpc.join_url import JoinUrl
from loscar_server.admission import MAX_UNAUTHENTICATED_PER_HOST

MATRIX_WIDTH = 768
"""Width of the synthetic weight matrices, as in BERT and GPT-2."""
POLL_INTERVAL_S = 0.02
PROGRESS_INTERVAL_S = 2.0
MIN_MEASURED_ROUNDS = 3
JOIN_INTERVAL_S = 0.01
"""Time between the starts of two workers. A server rejects more than 200 joins per second."""
SERVER_TIMEOUT_S = 20.0
STALL_TIMEOUT_S = 120.0
"""Time without progress after which a stage stops waiting for its workers."""
OVERLOAD_LIMITS, MIN_OVERLOAD_S = 10, 15.0
"""A stage is given up once most workers have waited for one round for this multiple of `--limit`, and this long."""
MIN_WARM_UP_STEPS = 4
"""Shortest warm-up period, because the server tunes its rounds only after it has timed some steps."""
MAX_WARM_UPS = 4
"""Number of warm-up periods after which a stage is measured although its rounds still change."""
FRESH_SERVER_HINT = "test a server with a new --run-name and --checkpoint-dir, and without a limit on the run's length"


def check_private_address(server: str) -> None:
    """Raise ConfigError if `server` has a public address, so that a load test cannot flood someone else's server."""
    try:
        addresses = {str(entry[4][0]) for entry in socket.getaddrinfo(*parse_address(server, "server"))}
    except OSError as error:
        raise ConfigError(f"server {server}: {error.strerror or error}") from None
    if public := [text for text in sorted(addresses) if not ipaddress.ip_address(text.partition("%")[0]).is_private]:
        raise ConfigError(f"server {server} is {public[0]}, a public address: a load test needs its join URL")


def _make_layout(num_parameters: int) -> Layout:
    """Return a model that consists of weight matrices, on which the server spends more time than on vectors."""
    num_matrices, rest = divmod(num_parameters, MATRIX_WIDTH**2)
    shapes = num_matrices * [(MATRIX_WIDTH, MATRIX_WIDTH)] + [(rest // MATRIX_WIDTH, MATRIX_WIDTH)]
    tensors = [TensorSpec(f"loadtest.{index}.weight", shape, "float32") for index, shape in enumerate(shapes)]
    tensors.append(TensorSpec("loadtest.bias", (rest % MATRIX_WIDTH,), "float32"))
    return Layout(tuple(tensor for tensor in tensors if tensor.size), ())


def _read_local_usage() -> dict[int, ProcessUsage]:
    """Return the usage of this process, and of the servers and links that it has started, by process ID."""
    usage = {}
    for pid in list_process_tree(os.getpid()):
        with suppress(psutil.Error):  # A server may have crashed.
            usage[pid] = read_usage(pid)
    return usage


class LoadTest:
    """One load test.

    Args:
        on_stage: Called whenever a stage has been added to `stages`, or has been abandoned.
        on_progress: Called at regular intervals with a line that says what the test is doing.

    Attributes:
        stages: The results so far. They remain valid if `run` fails.
        abandoned: The stage after `stages` if the test has given it up, or else None.
        history: The points [seconds since the start, value] of each curve, by chart and by curve.
        server_settings: The run settings of the first server by option name, and `tls`.
        workers: One synthetic worker per server for each worker that has been added.
    """

    def __init__(
        self,
        options: LoadTestOptions,
        security: ClientSecurity,
        on_stage: Callable[[], None],
        on_progress: Callable[[str], None],
    ) -> None:
        self.history: dict[str, dict[str, list[tuple[float, float]]]] = {}
        self._on_stage = on_stage
        self._on_progress = on_progress
        self._activity = "joining"
        self._owns_servers = False
        self.stages: list[Stage] = []
        self.abandoned: AbandonedStage | None = None
        self.server_settings: dict[str, Any] = {}
        self.workers: list[SyntheticWorker] = []
        self._options = options
        self._main_worker = "load-0"
        self._security = security
        self._children = AsyncExitStack()
        self._clients: list[AdminClient] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._generator_pids = [os.getpid()]
        self._layout = _make_layout(options.num_parameters)
        self._model = np.random.default_rng(0).standard_normal(options.num_parameters, np.float32)

    async def run(self, servers: Sequence[str], settings: Mapping[str, Any]) -> None:
        """Measure the stages up to the first one that misses the limit.

        Args:
            servers: The address of each shard, or nothing to start servers with the options `settings`.

        Raises:
            LoscarError: If a server holds a real run, rejects a worker, ends its run, or cannot be reached at first.
        """
        if MemoryPolicy.for_model(self._options.num_parameters).compiles_codecs:
            start_loading_kernels().join()  # The measured cost of a real worker's round depends on them.

        async with AsyncExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="loscar-load-")))
            stack.push_async_callback(self._children.aclose)

            # Start the servers unless the user has named some, and check that none of them holds a real run.
            self._owns_servers = not servers
            servers = servers or [await self._start_server(i, settings, directory) for i in range(self._options.shards)]
            for index, server in enumerate(servers):
                self._clients.append(await stack.enter_async_context(AdminClient(server, self._security)))
                self._check_server(server, Shard(index, len(servers)), await self._clients[-1].status())
            has_tls = isinstance(servers[0], JoinUrl) or self._security.ca is not None
            status = await self._clients[0].status()
            self.server_settings = status.config | {"tls": has_tls}
            self._main_worker = status.reserved_name or self._main_worker  # A run waits for its main worker.

            # Each stage keeps the workers of the previous stage and adds more.
            targets = await self._start_links(servers, directory)
            stack.push_async_callback(self._remove_workers)
            stack.callback(asyncio.create_task(self._follow_progress()).cancel)
            for count in self._options.stages:
                await self._run_stage(count, targets)
                self._on_stage()
                if self.abandoned or not self.stages[-1].meets(self._options.limit_s):
                    break

    async def _run_stage(self, count: int, targets: Sequence[Sequence[str]]) -> None:
        """Measure a stage with `count` workers, and record it in `stages` or as `abandoned`."""
        started_s, before = time.monotonic(), _read_local_usage()
        try:
            await self._add_workers(count, targets)
            self.stages.append(await self._measure(count))
            self._on_progress(f"stage {len(self.stages)} is done: {self.stages[-1].explain(self._options.limit_s)}")
            return
        except ConnectError as error:
            cause = f"the server stopped answering: {error}"
        except LimitMissedError as error:
            cause = str(error)

        # An overloaded host also stalls the rounds, and then the server is not to blame.
        seconds, after = time.monotonic() - started_s, _read_local_usage()
        processes = [(before[pid], after[pid]) for pid in before.keys() & after.keys()]
        generator_cpu = (after[os.getpid()].cpu_s - before[os.getpid()].cpu_s) / seconds
        self.abandoned = AbandonedStage(count, cause, explain_starvation(generator_cpu, processes, seconds))

    async def _start_server(self, index: int, settings: Mapping[str, Any], directory: Path) -> str:
        run_dir = directory / str(index) / "loadtest"
        settings = {
            **make_launch_settings("127.0.0.1", run_dir, self._main_worker, split_work=True),
            **settings,
            "listen": "127.0.0.1:0",
            "json": True,
            "shard": str(Shard(index, self._options.shards)),
            "min_workers": self._options.stages[0],
        }
        log_file = run_dir.parent / "server.log"
        child = await start_child(
            self._children, "loscar_cli server", to_arguments(settings), log_file, read_stdout=True
        )
        return JoinUrl.parse((await child.read_announcement())["join"])

    def _check_server(self, server: str, shard: Shard, status: RunStatus) -> None:
        # Synthetic updates would destroy a real model, so the server must be new or have served only load tests.
        is_unused = status.phase == "waiting" and not status.num_parameters
        if status.members or status.phase == "finished" or not (is_unused or status.script == SCRIPT_NAME):
            text = f"{server} holds run {status.run_name} ({status.phase}), so it was not tested and is unchanged"
            raise RunMismatchError(text).with_hint(FRESH_SERVER_HINT)

        if status.config["shard"] != str(shard):
            raise ConfigError(f"{server} is shard {status.config['shard']}: name all shards in order, separated by ;")
        if status.num_parameters not in (0, shard.slice_layout(self._layout).num_parameters):
            raise ConfigError(f"--params must be the same as in the earlier load test of {server}")
        if status.round == 0 and (status.min_workers or 0) > self._options.stages[0]:
            raise ConfigError(f"--workers must begin with at least {status.min_workers}, for which {server} waits")

    async def _start_links(self, servers: Sequence[str], directory: Path) -> list[list[str]]:
        """Start the emulated links, if there are any, and return for each server the address that each worker uses."""
        links = self._options.links
        if {*links, self._options.server_link} == {LinkSpec()}:
            return [[server] * len(links) for server in servers]
        # A join URL may list several addresses, of which this machine reaches only some.
        addresses = [(await find_server(server))[0] if isinstance(server, JoinUrl) else server for server in servers]
        settings = {
            "servers": [parse_address(address, "server") for address in addresses],
            "links": [str(link) for link in links],
            "server_link": str(self._options.server_link),
        }
        program = "loscar_lab.loadtest.link_emulator_process"
        log_file = directory / "links.log"
        child = await start_child(self._children, program, [json.dumps(settings)], log_file, read_stdout=True)
        self._generator_pids.append(child.process.pid)
        targets = []
        for server, ports in zip(servers, await child.read_announcement(), strict=True):
            targets.append([format_address("127.0.0.1", port) for port in ports])
            if isinstance(server, JoinUrl):  # The certificate and the token also apply behind the links.
                targets[-1] = [JoinUrl(address, server.fingerprint, server.token) for address in targets[-1]]
        return targets

    async def _add_workers(self, count: int, targets: Sequence[Sequence[str]]) -> None:
        """Start workers until there are `count`. `targets` holds for each server the address that each worker uses."""

        def count_excess_joins() -> int:
            num_joining = len({worker.index for worker in self.workers if not worker.run.welcome})
            return num_joining + 1 - MAX_UNAUTHENTICATED_PER_HOST

        self._activity = "joining"
        for index in range(len(self.workers) // len(targets), count):
            # All workers connect from one host, so the server would take many slow handshakes at once for a flood.
            await self._wait_for(count_excess_joins)
            self._add_worker(index, [addresses[index] for addresses in targets])
            await asyncio.sleep(JOIN_INTERVAL_S)

    def _add_worker(self, index: int, addresses: Sequence[str]) -> None:
        name = f"load-{index}" if index else self._main_worker
        for shard_index, address in enumerate(addresses):
            shard = Shard(shard_index, len(addresses))
            model = self._model[slice(*shard.coordinate_range(self._model.size))]
            options = ConnectionOptions(address, self._security, SERVER_TIMEOUT_S, SERVER_TIMEOUT_S)
            layout = shard.slice_layout(self._layout)
            self.workers.append(SyntheticWorker(name, index, shard, layout, model, self._options, options))
            self._tasks.append(asyncio.create_task(self.workers[-1].train()))

    async def _remove_workers(self) -> None:
        for worker in self.workers:
            worker.connection.leave(LeaveReason.LEFT, "the load test has ended")
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _measure(self, count: int) -> Stage:
        await self._wait_for(lambda: count_stalled_workers(self.workers))
        if self._options.warm_up_s:
            self._activity = "warming up"
            await self._warm_up()
        self._activity = "measuring"
        start = await self._read_counters()
        min_rounds = self._options.rounds or MIN_MEASURED_ROUNDS
        min_s = 0.0 if self._options.rounds else self._options.duration_s
        await self._sample_rounds(lambda num_rounds, elapsed_s: num_rounds >= min_rounds and elapsed_s >= min_s)
        await self._wait_for(lambda: count_stalled_workers(self.workers))
        if count_timed_rounds(self.workers) == 0:
            raise LimitMissedError(f"no round was completed within {STALL_TIMEOUT_S:g} s")
        end = await self._read_counters()
        return measure_stage(
            self._options, self.workers, start, end, owns_servers=self._owns_servers, earlier=self.stages
        )

    async def _follow_progress(self) -> None:
        """Report what the test is doing at regular intervals, and record the curves of the report."""
        started_s = time.monotonic()
        while True:
            await asyncio.sleep(PROGRESS_INTERVAL_S)
            elapsed_s, num_workers = time.monotonic() - started_s, len(self.workers) // len(self._clients)
            rounds_s: dict[str, list[float]] = {}
            for worker in self.workers:
                if worker.latest_round_s is not None:
                    rounds_s.setdefault(self._options.link_name(worker.index), []).append(worker.latest_round_s)
            medians_s = {link: statistics.median(times_s) for link, times_s in rounds_s.items()}
            for link, median_s in medians_s.items():
                self._add_point("rounds", link, (elapsed_s, median_s))
            self._add_point("workers", "workers", (elapsed_s, num_workers))

            stage = f"stage {len(self.stages) + 1} of {len(self._options.stages)}"
            latest = " / ".join(map(format_duration, medians_s.values())) or "none yet"
            self._on_progress(f"{stage}: {self._activity} with {num_workers} workers; latest round: {latest}")

    def _add_point(self, chart: str, curve: str, point: tuple[float, float]) -> None:
        self.history.setdefault(chart, {}).setdefault(curve, []).append(point)

    async def _warm_up(self) -> None:
        """Wait until the server has stopped changing the size of its rounds and its choice of stragglers."""
        period_s = max(self._options.warm_up_s, MIN_WARM_UP_STEPS * self._options.step_time_s)
        if not self.stages:
            await asyncio.sleep(FIRST_TUNING_DELAY_S - TUNING_INTERVAL_S)  # A run's first decision may be later.
        deadline_s = time.monotonic() + MAX_WARM_UPS * max(period_s, SLOW_TUNING_INTERVAL_S)

        def ends_period(num_rounds: int, elapsed_s: float) -> bool:
            # Unchanged rounds prove nothing unless the server has had an occasion to change them.
            return (elapsed_s >= period_s and is_tuning_due(num_rounds, elapsed_s)) or time.monotonic() > deadline_s

        for _ in range(MAX_WARM_UPS):
            await self._sample_rounds(ends_period)
            if time.monotonic() > deadline_s:
                return
            await self._wait_for_round()  # A decision at the period's last commit shows only in the next round.
            plans = ({replace(sample.plan, round=1) for sample in worker.samples} for worker in self.workers)
            if all(len(distinct) <= 1 for distinct in plans):
                return

    async def _sample_rounds(self, is_enough: Callable[[int, float], bool]) -> None:
        """Replace the workers' samples by those of the next rounds, until `is_enough(num_rounds, elapsed_s)` holds.

        The period ends with a commit, so that the rates refer to whole rounds.
        """
        for worker in self.workers:
            worker.samples.clear()
        started_s = time.monotonic()
        while await self._wait_for_round():
            if is_enough(count_timed_rounds(self.workers), time.monotonic() - started_s):
                return

    async def _wait_for_round(self) -> bool:
        """Wait until the fastest worker has completed another round. Return False if the rounds have stalled."""
        wanted = count_timed_rounds(self.workers) + 1
        await self._wait_for(lambda: wanted - count_timed_rounds(self.workers))
        return count_timed_rounds(self.workers) >= wanted

    async def _wait_for(self, count_remaining: Callable[[], int]) -> None:
        """Wait until a count has fallen to 0, or has stood still for `STALL_TIMEOUT_S`. Raise any worker's error."""
        while (remaining := count_remaining()) > 0:
            deadline_s = time.monotonic() + STALL_TIMEOUT_S
            while count_remaining() == remaining:
                for task in filter(asyncio.Task.done, self._tasks):
                    task.result()
                    raise RunMismatchError("the server's run ended during the load test").with_hint(FRESH_SERVER_HINT)
                self._check_overload()
                if time.monotonic() > deadline_s:
                    return
                await asyncio.sleep(POLL_INTERVAL_S)

    def _check_overload(self) -> None:
        """Raise LimitMissedError if a round takes so long that measuring the stage would take many minutes."""
        limit_s = self._options.limit_s
        timeout_s = STALL_TIMEOUT_S if limit_s is None else max(OVERLOAD_LIMITS * limit_s, MIN_OVERLOAD_S)
        waits_s = [wait_s for worker in self.workers if (wait_s := worker.waiting_s) is not None]
        if 2 * sum(wait_s > timeout_s for wait_s in waits_s) > len(waits_s):
            raise LimitMissedError(f"a round took more than {timeout_s:g} s")

    async def _read_counters(self) -> Counters:
        statuses = await asyncio.gather(*(client.status() for client in self._clients))
        errors = {
            "missed_rounds": sum(worker.num_missed for worker in self.workers),
            "reconnects": sum(worker.connection.reconnects for worker in self.workers),
            "rejections": sum(sum(status.rejection_counts.values()) for status in statuses),
        }
        generators = [read_usage(pid) for pid in self._generator_pids]
        idle_s = [worker.idle_s for worker in self.workers]
        return Counters(time.perf_counter(), statuses, generators, errors, idle_s)
