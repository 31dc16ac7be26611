"""`loscar run --ray-address`: runs the server and the workers as actors on a Ray cluster.

Ray places each actor, restarts it if its process or node is lost, and then retries the interrupted `run` call.
A restarted server recovers the run from the workers, which poll the server's actor for its new address.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import shutil
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Coroutine, Iterator
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from loscar._runner.config import WorkerOptions
from loscar_cli import log_format
from loscar_cli.extras import require_package
from loscar_cli.launch.local import LocalRun, LocalRunConfig, execute_run
from loscar_cli.launch.processes import ChildProcess, ChildProcesses
from loscar_cli.options import read_server_limits
from loscar_cli.ray_options import RayOptions, parse_resources, worker_resources
from loscar_core.errors import ConfigError, ConnectError, InterruptedRunError, LoscarError, WorkerFailedError
from loscar_core.server.status import RunStatus
from loscar_proto.rpc.address import format_address, parse_address
from loscar_proto.rpc.admin_client import AdminClient, FetchedModel
from loscar_proto.rpc.auth import ClientSecurity, ServerSecurity
from loscar_proto.system.atomic_files import BestEffortWrites, write_atomic
from loscar_server.config import ServerOptions

if TYPE_CHECKING:
    from loscar.session import Session

CONNECT_TIMEOUT_S = 5.0
SIGNAL_POLL_S = 0.2
ADDRESS_POLL_S = 2.0
STATUS_TIMEOUT_S = 2.0
"""Maximum wait for a status. A server that is restarting does not reply."""


# --- Actors, which run on the cluster's nodes ---


class RayActorBase:
    """Base class of the server and worker actors."""

    def __init__(self) -> None:
        log_format.configure("info", "text")

    def node_info(self) -> tuple[str, str]:
        """Return this node's IP address and installed LOSCAR version."""
        import ray

        return ray.util.get_node_ip_address(), metadata.version("loscar")


class ServerActor(RayActorBase):
    """Ray actor that hosts the parameter server. Calls to `addresses` and `call_client` wait until it is listening."""

    def __init__(self) -> None:
        super().__init__()
        self._listening = asyncio.Event()
        self._addresses: dict[str, str] = {}

    async def run(self, options: ServerOptions, dashboard: str | None) -> None:
        """Serve until this actor is killed."""
        from loscar_cli.monitor.dashboard.app import open_dashboard
        from loscar_server.process import ServerProcess

        server = ServerProcess(replace(options, listen=format_address(self.node_info()[0], 0)))
        with open_dashboard(dashboard, options.security) as web_dashboard:
            self._addresses["listening"] = await server.start()
            if web_dashboard is not None:
                web_dashboard.watch(server.service, asyncio.get_running_loop())
                self._addresses["dashboard"] = web_dashboard.url
            token = options.security.token
            assert isinstance(token, str)  # The driver passes the token to the workers, so join URLs are not used.
            self._client = AdminClient(server.address, ClientSecurity(token, insecure=True))
            self._listening.set()
            await server.wait_finished()
            await asyncio.Event().wait()

    async def addresses(self) -> dict[str, str]:
        """Return the server's address ("listening") and, if there is a dashboard, its URL ("dashboard")."""
        await self._listening.wait()
        return self._addresses

    async def call_client(self, method: str, *arguments: Any) -> Any:
        """Call a method of the admin `Client` on this node, so that the driver needs no direct route to the server."""
        await self._listening.wait()
        return await getattr(self._client, method)(*arguments)


class WorkerActor(RayActorBase):
    """Ray actor that hosts one worker."""

    def run(
        self, server: Any, options: WorkerOptions, keep_model: bool, download: bool
    ) -> tuple[bytes | None, bytes | None, bytes | None]:
        """Train until the run finishes. An actor that Ray restarts on the same node resumes from its checkpoint there.

        Returns:
            The contents of the files for `--result`, `--rounds-log` and `--save-local-model` (only with `keep_model`).
            An entry is None if the file was not written.

        Raises:
            LoscarError: If the worker fails with an error that a restart would not fix.
        """
        import ray

        from loscar._runner.process import run_worker
        from loscar.tasks import download_task

        def address() -> str:
            return str(ray.get(server.addresses.remote())["listening"])

        def track_server_address(session: Session) -> None:
            with contextlib.suppress(ray.exceptions.RayError):  # The server has no restarts left.
                while not session.finished:
                    session.set_address(address())
                    time.sleep(ADDRESS_POLL_S)

        work_dir = Path(tempfile.gettempdir()) / f"loscar-{options.run_id.hex()}-{options.name}"
        work_dir.mkdir(mode=0o700, exist_ok=True)
        result = work_dir / "result"
        rounds = work_dir / "rounds"
        model = work_dir / "model" if keep_model else None
        try:
            if download:
                download_task(options.task, options.data_dir)
            worker_options = replace(options, servers=address(), result=result, rounds_log=rounds)
            run_worker(
                replace(worker_options, checkpoint=work_dir / "state"),
                on_join=lambda session: threading.Thread(
                    target=track_server_address, args=(session,), daemon=True
                ).start(),
            )
            # These two files are written on a best-effort basis and may be missing.
            result_bytes, rounds_bytes = (path.read_bytes() if path.exists() else None for path in (result, rounds))
            return result_bytes, rounds_bytes, None if model is None else model.read_bytes()
        except LoscarError as error:
            if error.retriable:
                os._exit(error.exit_code)  # Exit, so that Ray restarts the actor.
            raise
        finally:
            shutil.rmtree(work_dir)


# --- Driver, which runs in the `loscar run` process ---


class ActorProcessAdapter(ChildProcess):
    """Presents an actor's pending `run` call through the interface of a child process."""

    def __init__(self, name: str, call: Any) -> None:
        self.name = name
        self.task = asyncio.create_task(await_actor_call(call))

    @property
    def returncode(self) -> int | None:
        if not self.task.done():
            return None
        error = self.task.exception()
        return 0 if error is None else getattr(error, "exit_code", 1)

    def last_error(self) -> str:
        return str(self.task.exception())

    async def wait(self) -> None:
        await asyncio.wait({self.task})


class RayActorGroup(ChildProcesses):
    """The Ray actors of one run, with the interface of its child processes."""

    def __init__(self) -> None:
        super().__init__()
        self.by_name: dict[str, Any] = {}

    async def stop_all(self) -> None:
        """Do nothing: Ray stops the actors when the driver disconnects from the cluster."""

    def kill_all(self) -> None:
        import ray

        for actor in self.by_name.values():
            ray.kill(actor)


def format_node_resources(node: dict[str, Any]) -> str:
    """Format the resources of an entry of `ray.nodes()` in the syntax of `--worker-resources`."""
    names = {"CPU": "cpus", "GPU": "gpus"}
    resources = {names.get(k, k): v for k, v in node["Resources"].items() if "memory" not in k and "node:" not in k}
    return ", ".join(f"{name}={amount:g}" for name, amount in sorted(resources.items())) or "nothing"


async def await_actor_call(call: Any) -> Any:
    """Wait for a call to a Ray actor and return its result.

    Raises:
        LoscarError: If the actor's method raised it. Other exceptions become WorkerFailedError.
        ConnectError: If the actor died and Ray will not restart it.
    """
    from ray.exceptions import RayError, RayTaskError

    future = asyncio.wrap_future(call.future())
    # Retrieve the exception even if the caller has stopped waiting, or asyncio would log it.
    future.add_done_callback(lambda done: done.cancelled() or done.exception())
    try:
        return await asyncio.shield(future)  # Ray's future must not be cancelled
    except RayTaskError as error:
        raise error.cause if isinstance(error.cause, LoscarError) else WorkerFailedError(repr(error.cause)) from None
    except RayError as error:
        raise ConnectError(f"Ray will not restart the actor: {first_line(error)}") from None


def first_line(error: BaseException) -> str:
    return next((line.strip() for line in str(error).splitlines() if line.strip()), type(error).__name__)


class RayClient(AdminClient):
    """An admin client that reaches the server through its Ray actor.

    While the server is restarting, `status` returns the last known status, and Ray queues all other calls.
    """

    def __init__(self, server: Any) -> None:
        self._server = server
        self._pending_call: asyncio.Task[Any] | None = None
        self._last_status = RunStatus(phase="waiting")

    async def status(self) -> RunStatus:
        self._pending_call = self._pending_call or asyncio.create_task(
            await_actor_call(self._server.call_client.remote("status"))
        )
        await asyncio.wait({self._pending_call}, timeout=STATUS_TIMEOUT_S)
        if self._pending_call.done():
            status: RunStatus = self._pending_call.result()
            self._pending_call = None
            # A recovering server reports a negative run time, although the run has already started.
            self._last_status = (
                status if status.elapsed_s >= 0 else replace(status, elapsed_s=self._last_status.elapsed_s)
            )
        return self._last_status

    async def stop(self, reason: str) -> None:
        self._server.call_client.remote("stop", reason)

    async def fetch_model(self) -> FetchedModel:
        model: FetchedModel = await await_actor_call(self._server.call_client.remote("fetch_model"))
        return model

    async def close(self) -> None:
        pass


class RayRun(LocalRun):
    """Starts, monitors and stops the Ray actors of one run.

    Args:
        plan: Validated options of the run.
        run_args: Remaining arguments of `LocalRun`.
        ray: Resources and restart limits of the actors.
    """

    def __init__(self, plan: LocalRunConfig, *run_args: Any, ray: RayOptions) -> None:
        super().__init__(plan, *run_args)
        self._children = self._actors = RayActorGroup()
        self._ray = ray
        self._token = os.environ.get("LOSCAR_TOKEN") or secrets.token_hex(32)
        self._run_id = secrets.token_hex(16)
        workers = zip(plan.workers, worker_resources(ray, len(plan.workers)), strict=True)
        self._resources = {
            "server": parse_resources("--server-resources", ray.server_resources),
            **{str(worker.name): resources for worker, resources in workers},
        }

    async def _start_server(self) -> str:
        await self._place_actors()
        options = ServerOptions(
            run_name=self._run_id,
            config=self._plan.config,
            limits=read_server_limits(self._plan.args),
            security=ServerSecurity(self._token, insecure=True),
        )
        server = self._actors.by_name["server"]
        self._server = ActorProcessAdapter("server", server.run.remote(options, self._plan.args.dashboard))
        addresses = asyncio.create_task(await_actor_call(server.addresses.remote()))
        await self._unless_interrupted(
            asyncio.wait({addresses, self._server.task}, return_when=asyncio.FIRST_COMPLETED)
        )
        self._check_server()
        if "dashboard" in addresses.result():
            self._progress.print(f"dashboard at {addresses.result()['dashboard']}")
        return str(addresses.result()["listening"])

    async def _place_actors(self) -> None:
        """Create all actors and wait until Ray has placed each on a node.

        Raises:
            ConfigError: If no node has enough free resources, or a node does not have this version of LOSCAR.
        """
        import ray

        options = {"max_restarts": self._ray.restarts, "max_task_retries": -1, "scheduling_strategy": "SPREAD"}
        try:
            for name, resources in self._resources.items():
                actor_class: Any = ray.remote(ServerActor if name == "server" else WorkerActor)
                self._actors.by_name[name] = actor_class.options(**options, **resources).remote()
        except ValueError as error:
            raise ConfigError(f"Ray rejected the requested resources: {first_line(error)}") from None
        calls = {
            name: asyncio.create_task(await_actor_call(a.node_info.remote()))
            for name, a in self._actors.by_name.items()
        }
        await self._unless_interrupted(asyncio.wait(calls.values(), timeout=self._ray.placement_timeout_s))
        waiting = [name for name, call in calls.items() if not call.done()]
        if waiting:
            nodes = "; ".join(
                f"{n['NodeManagerAddress']} has {format_node_resources(n)}" for n in ray.nodes() if n["Alive"]
            )
            within = f"within {self._ray.placement_timeout_s:g} s"
            raise ConfigError(f"no node had free resources for {', '.join(waiting)} {within}; in this cluster {nodes}")
        local_version = metadata.version("loscar")
        placements = []
        for name, call in calls.items():
            if call.exception() is not None:
                raise ConfigError(f"{name} cannot be started on the cluster: {call.exception()}")
            host, version = call.result()
            if version != local_version:
                raise ConfigError(
                    f"{host} has loscar {version}, but this machine has {local_version}: install the same version"
                )
            placements.append(f"{name} on {host}")
        self._progress.print(f"placed: {', '.join(placements)}")

    async def _unless_interrupted(self, waiting: Coroutine[Any, Any, Any]) -> None:
        """Await a startup step, or raise InterruptedRunError if the user interrupts it."""
        task = asyncio.create_task(waiting)
        while not task.done():
            if self.shutdown.requested:
                raise InterruptedRunError("interrupted before the run started")
            await asyncio.wait({task}, timeout=SIGNAL_POLL_S)

    def _make_client(self, address: str) -> AdminClient:
        return RayClient(self._actors.by_name["server"])

    async def _start_workers(self, targets: list[str]) -> None:
        args, actors = self._plan.args, self._actors.by_name
        run_id = bytes.fromhex(self._run_id)
        for worker in self._plan.workers:
            name = str(worker.name)
            threads = max(1, int(self._resources[name]["num_cpus"]))
            options = replace(worker, run_id=run_id, token=self._token, insecure=True, threads=threads)
            call = actors[name].run.remote(actors["server"], options, False, args.download)
            self._workers.append(ActorProcessAdapter(name, call))

    async def _wait_for_workers(self) -> None:
        await super()._wait_for_workers()
        for worker in self._workers:
            if worker.returncode == 0:
                result, rounds, model = await cast(ActorProcessAdapter, worker).task
                for path, content in (
                    (self._run_dir.worker_result(worker.name), result),
                    (self._run_dir.worker_rounds(worker.name), rounds),
                    (self._run_dir.worker_model(worker.name), model),
                ):
                    if content is not None:
                        with BestEffortWrites(str(path)):
                            write_atomic(path, content)


@contextlib.contextmanager
def ray_connection(options: RayOptions) -> Iterator[None]:
    """Connect to the Ray cluster as a driver. On exit, Ray stops all actors that this process created.

    Raises:
        ConfigError: If Ray is not installed, or the cluster rejects this Ray version or the working directory.
        ConnectError: If there is no cluster at the address.
    """
    require_package("ray", "ray", "--ray-address")
    # By default, Ray retries connecting for 15 minutes.
    os.environ.setdefault("RAY_NUM_REDIS_GET_RETRIES", "1")
    import ray

    address = str(options.ray_address)
    working_dir = options.working_dir
    if address != "auto":
        host, port = parse_address(address.removeprefix("ray://"), "--ray-address")
        try:
            socket.create_connection((host, port), CONNECT_TIMEOUT_S).close()
        except OSError as error:
            raise ConnectError(f"--ray-address {address}: cannot connect: {error.strerror or error}") from None
    try:
        init_options = {} if working_dir is None else {"runtime_env": {"working_dir": str(working_dir)}}
        ray.init(address, log_to_driver=False, logging_level="CRITICAL", **init_options)
    except (ConnectionError, TimeoutError, asyncio.TimeoutError) as error:
        raise ConnectError(f"--ray-address {address}: no Ray cluster: {first_line(error)}") from None
    except (RuntimeError, ValueError, ray.exceptions.RayError) as error:
        raise ConfigError(f"--ray-address {address}: {first_line(error)}") from None
    try:
        yield
    finally:
        ray.shutdown()


def execute_on_ray(plan: LocalRunConfig, options: RayOptions) -> dict[str, Any]:
    """Run training on a Ray cluster, evaluate the final model, write summary.json, and return the summary.

    Raises:
        LoscarError: If the cluster is unreachable or the run fails.
    """
    from loscar.tasks import load_task

    # Ray prints messages about lost processes on standard output, where --json writes the summary.
    with contextlib.redirect_stdout(sys.stderr if plan.args.json else sys.stdout), ray_connection(options):
        if options.working_dir is not None:
            sys.path[:0] = [str(options.working_dir.resolve()), os.getcwd()]
        # The driver needs the task for the final evaluation. Load it now, so that errors appear before training.
        load_task(plan.workers[0].task, plan.workers[0].data_dir, plan.args.download)
        try:
            return execute_run(plan, make_run=lambda *run_args: RayRun(*run_args, ray=options))
        except WorkerFailedError as error:
            raise error.with_hint("Ray keeps the logs of its actors: see its dashboard, or `ray logs`") from None
