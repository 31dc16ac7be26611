"""`loscar run --ray-address`: a run whose server and workers are actors of a Ray cluster.

Ray places each actor, restarts it when its process or node is lost, and then repeats the interrupted call of its `run`.
A restarted server recovers the run from its workers, which ask its actor for the new address.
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
from loscar_cli.launch.local import LocalRun, RunPlan, execute_run
from loscar_cli.launch.processes import ChildProcess, ChildProcesses
from loscar_cli.options import read_server_limits
from loscar_cli.ray_options import RayOptions, parse_resources, worker_resources
from loscar_core.errors import ConfigError, ConnectError, InterruptedRunError, LoscarError, WorkerFailedError
from loscar_core.server.status import RunStatus
from loscar_proto.rpc.address import format_address, parse_address
from loscar_proto.rpc.admin_client import Client, FetchedModel
from loscar_proto.rpc.auth import ClientSecurity, ServerSecurity
from loscar_proto.system.atomic_files import BestEffortWrites, write_atomic
from loscar_server.config import ServerOptions

if TYPE_CHECKING:
    from loscar.session import Session

CONNECT_TIMEOUT_S = 5.0
SIGNAL_POLL_S = 0.2
ADDRESS_POLL_S = 2.0
STATUS_TIMEOUT_S = 2.0
"""Longest wait for a status; a server that is being restarted does not answer."""


# --- on the nodes -------------------------------------------------------------------------------------------


class Actor:
    """The common part of both kinds of actors."""

    def __init__(self) -> None:
        log_format.configure("info", "text")

    def where(self) -> tuple[str, str]:
        """The node's address, and its version of loscar."""
        import ray

        return ray.util.get_node_ip_address(), metadata.version("loscar")


class ServerActor(Actor):
    """The run's server. Calls wait until it listens."""

    def __init__(self) -> None:
        super().__init__()
        self._listening = asyncio.Event()
        self._told: dict[str, str] = {}

    async def run(self, options: ServerOptions, dashboard: str | None) -> None:
        """Serve until this actor is killed."""
        from loscar_cli.monitor.dashboard.app import open_dashboard
        from loscar_server.process import ServerProcess

        server = ServerProcess(replace(options, listen=format_address(self.where()[0], 0)))
        with open_dashboard(dashboard, options.security) as page:
            self._told["listening"] = await server.start()
            if page is not None:
                page.watch(server.service, asyncio.get_running_loop())
                self._told["dashboard"] = page.url
            token = options.security.token
            assert isinstance(token, str)  # no tickets: the driver hands it to the workers
            self._client = Client(server.address, ClientSecurity(token, insecure=True))
            self._listening.set()
            await server.wait_finished()
            await asyncio.Event().wait()

    async def told(self) -> dict[str, str]:
        """The server's address, and that of its dashboard."""
        await self._listening.wait()
        return self._told

    async def ask(self, method: str, *arguments: Any) -> Any:
        """Call a method of `Client` on this node, so that only the nodes need to reach the server."""
        await self._listening.wait()
        return await getattr(self._client, method)(*arguments)


class WorkerActor(Actor):
    """One worker of the run."""

    def run(
        self, server: Any, options: WorkerOptions, keep_model: bool, download: bool
    ) -> tuple[bytes | None, bytes | None, bytes | None]:
        """Train until the run is over; returns the files of --result, --rounds-log and, if wanted, --save-local-model.

        An actor that Ray restarts on the same node goes on from the state that was saved there.

        Raises:
            LoscarError: this worker cannot take part, and a restart would not help.
        """
        import ray

        from loscar._runner.process import run_worker
        from loscar.tasks import download_task

        def address() -> str:
            return str(ray.get(server.told.remote())["listening"])

        def follow(session: Session) -> None:
            with contextlib.suppress(ray.exceptions.RayError):  # the server has no restarts left
                while not session.finished:
                    session.set_address(address())
                    time.sleep(ADDRESS_POLL_S)

        folder = Path(tempfile.gettempdir()) / f"loscar-{options.run_id.hex()}-{options.name}"
        folder.mkdir(mode=0o700, exist_ok=True)
        result, rounds, model = folder / "result", folder / "rounds", folder / "model" if keep_model else None
        try:
            if download:
                download_task(options.task, options.data_dir)
            own = replace(options, servers=address(), result=result, rounds_log=rounds, save_local_model=model)
            run_worker(
                replace(own, checkpoint=folder / "state"),
                on_join=lambda session: threading.Thread(target=follow, args=(session,), daemon=True).start(),
            )
            # What only records the run may be missing.
            result_, rounds_ = (path.read_bytes() if path.exists() else None for path in (result, rounds))
            return result_, rounds_, None if model is None else model.read_bytes()
        except LoscarError as error:
            if error.retriable:
                os._exit(error.exit_code)  # Ray restarts the actor
            raise
        finally:
            shutil.rmtree(folder)


# --- with the command ---------------------------------------------------------------------------------------


class RemoteChild(ChildProcess):
    """An actor's `run`, with the interface of a child process."""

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


class Actors(ChildProcesses):
    """All actors of a run."""

    def __init__(self) -> None:
        super().__init__()
        self.by_name: dict[str, Any] = {}

    async def stop_all(self) -> None:
        """Does nothing: Ray ends the actors when the command disconnects from the cluster."""

    def kill_all(self) -> None:
        import ray

        for actor in self.by_name.values():
            ray.kill(actor)


def format_node_resources(node: dict[str, Any]) -> str:
    """The resources of one of `ray.nodes()`, in the form of --worker-resources."""
    names = {"CPU": "cpus", "GPU": "gpus"}
    own = {names.get(k, k): v for k, v in node["Resources"].items() if "memory" not in k and "node:" not in k}
    return ", ".join(f"{name}={amount:g}" for name, amount in sorted(own.items())) or "nothing"


async def await_actor_call(call: Any) -> Any:
    """Wait for the result of an actor's call.

    Raises:
        LoscarError: the method has raised it.
        ConnectError: Ray has given the actor up.
    """
    from ray.exceptions import RayError, RayTaskError

    future = asyncio.wrap_future(call.future())
    future.add_done_callback(
        lambda done: done.cancelled() or done.exception()
    )  # read, since the caller may have stopped waiting
    try:
        return await asyncio.shield(future)  # Ray's future must not be cancelled
    except RayTaskError as error:
        raise error.cause if isinstance(error.cause, LoscarError) else WorkerFailedError(repr(error.cause)) from None
    except RayError as error:
        raise ConnectError(f"Ray has given it up: {first_line(error)}") from None


def first_line(error: BaseException) -> str:
    return next((line.strip() for line in str(error).splitlines() if line.strip()), type(error).__name__)


class RayClient(Client):
    """A client that reaches the run's server through its actor.

    While the server is being restarted, `status` returns the last one, and Ray holds back all other calls.
    """

    def __init__(self, server: Any) -> None:
        self._server = server
        self._asked: asyncio.Task[Any] | None = None
        self._last = RunStatus(phase="waiting")

    async def status(self) -> RunStatus:
        self._asked = self._asked or asyncio.create_task(await_actor_call(self._server.ask.remote("status")))
        await asyncio.wait({self._asked}, timeout=STATUS_TIMEOUT_S)
        if self._asked.done():
            found: RunStatus = self._asked.result()
            self._asked = None
            # A recovering run has begun already.
            self._last = found if found.elapsed_s >= 0 else replace(found, elapsed_s=self._last.elapsed_s)
        return self._last

    async def stop(self, why: str) -> None:
        self._server.ask.remote("stop", why)

    async def fetch_model(self) -> FetchedModel:
        model: FetchedModel = await await_actor_call(self._server.ask.remote("fetch_model"))
        return model

    async def close(self) -> None:
        pass


class RayRun(LocalRun):
    """Starts, watches and ends the actors of one run.

    Args:
        plan, others: see `LocalRun`.
        ray: the options of --ray-address.
    """

    def __init__(self, plan: RunPlan, *others: Any, ray: RayOptions) -> None:
        super().__init__(plan, *others)
        self._children = self._actors = Actors()
        self._ray = ray
        self._token = os.environ.get("LOSCAR_TOKEN") or secrets.token_hex(32)
        self._run_id = secrets.token_hex(16)
        workers = zip(plan.workers, worker_resources(ray, len(plan.workers)), strict=True)
        self._resources = {
            "server": parse_resources("--server-resources", ray.server_resources),
            **{str(worker.name): resources for worker, resources in workers},
        }

    async def _start_server(self) -> str:
        await self._place()
        options = ServerOptions(
            run_name=self._run_id,
            config=self._plan.config,
            limits=read_server_limits(self._plan.args),
            security=ServerSecurity(self._token, insecure=True),
        )
        server = self._actors.by_name["server"]
        self._server = RemoteChild("server", server.run.remote(options, self._plan.args.dashboard))
        told = asyncio.create_task(await_actor_call(server.told.remote()))
        await self._unless_interrupted(asyncio.wait({told, self._server.task}, return_when=asyncio.FIRST_COMPLETED))
        self._check_server()
        if "dashboard" in told.result():
            self._progress.say(f"dashboard at {told.result()['dashboard']}")
        return str(told.result()["listening"])

    async def _place(self) -> None:
        """Create all actors, and wait until each has a node.

        Raises:
            ConfigError: no node has room for one of them, or a node lacks loscar or has another version.
        """
        import ray

        options = {"max_restarts": self._ray.restarts, "max_task_retries": -1, "scheduling_strategy": "SPREAD"}
        try:
            for name, resources in self._resources.items():
                kind: Any = ray.remote(ServerActor if name == "server" else WorkerActor)
                self._actors.by_name[name] = kind.options(**options, **resources).remote()
        except ValueError as error:
            raise ConfigError(f"Ray does not take these resources: {first_line(error)}") from None
        calls = {
            name: asyncio.create_task(await_actor_call(a.where.remote())) for name, a in self._actors.by_name.items()
        }
        await self._unless_interrupted(asyncio.wait(calls.values(), timeout=self._ray.placement_timeout_s))
        waiting = [name for name, call in calls.items() if not call.done()]
        if waiting:
            nodes = "; ".join(
                f"{n['NodeManagerAddress']} has {format_node_resources(n)}" for n in ray.nodes() if n["Alive"]
            )
            within = f"within {self._ray.placement_timeout_s:g} s"
            raise ConfigError(f"no node had room for {', '.join(waiting)} {within}; in this cluster {nodes}")
        ours, places = metadata.version("loscar"), []
        for name, call in calls.items():
            if call.exception() is not None:
                raise ConfigError(f"{name} cannot be started on the cluster: {call.exception()}")
            host, version = call.result()
            if version != ours:
                raise ConfigError(f"{host} has loscar {version}, here it is {ours}: install the same")
            places.append(f"{name} on {host}")
        self._progress.say(f"placed: {', '.join(places)}")

    async def _unless_interrupted(self, waiting: Coroutine[Any, Any, Any]) -> None:
        """Await something before the run starts. Raises InterruptedRunError if a signal comes first."""
        task = asyncio.create_task(waiting)
        while not task.done():
            if self.signals:
                raise InterruptedRunError("interrupted before the run started")
            await asyncio.wait({task}, timeout=SIGNAL_POLL_S)

    def _client(self, address: str) -> Client:
        return RayClient(self._actors.by_name["server"])

    async def _start_workers(self, targets: list[str]) -> None:
        args, actors = self._plan.args, self._actors.by_name
        run_id = bytes.fromhex(self._run_id)
        for worker in self._plan.workers:
            name = str(worker.name)
            threads = max(1, int(self._resources[name]["num_cpus"]))
            options = replace(worker, run_id=run_id, token=self._token, insecure=True, threads=threads)
            call = actors[name].run.remote(actors["server"], options, args.keep_models, args.download)
            self._workers.append(RemoteChild(name, call))

    async def _await_workers(self) -> None:
        await super()._await_workers()
        for worker in self._workers:
            if worker.returncode == 0:
                result, rounds, model = await cast(RemoteChild, worker).task
                for path, content in (
                    (self._folder.worker_result(worker.name), result),
                    (self._folder.worker_rounds(worker.name), rounds),
                    (self._folder.worker_model(worker.name), model),
                ):
                    if content is not None:
                        with BestEffortWrites(str(path)):
                            write_atomic(path, content)


@contextlib.contextmanager
def ray_connection(options: RayOptions) -> Iterator[None]:
    """Connect to the cluster as a driver; on exit Ray ends all actors of this command.

    Raises:
        ConfigError: Ray is not installed, or the cluster refuses this Ray or the code.
        ConnectError: there is no cluster at the address.
    """
    require_package("ray", "ray", "--ray-address")
    # By default Ray looks for a cluster for a quarter of an hour.
    os.environ.setdefault("RAY_NUM_REDIS_GET_RETRIES", "1")
    import ray

    address, code = str(options.ray_address), options.working_dir
    if address != "auto":
        host, port = parse_address(address.removeprefix("ray://"), "--ray-address")
        try:
            socket.create_connection((host, port), CONNECT_TIMEOUT_S).close()
        except OSError as error:
            raise ConnectError(f"--ray-address {address}: nothing answers there: {error.strerror or error}") from None
    try:
        more = {} if code is None else {"runtime_env": {"working_dir": str(code)}}
        ray.init(address, log_to_driver=False, logging_level="CRITICAL", **more)
    except (ConnectionError, TimeoutError) as error:
        raise ConnectError(f"--ray-address {address}: no Ray cluster: {first_line(error)}") from None
    except (RuntimeError, ValueError, ray.exceptions.RayError) as error:
        raise ConfigError(f"--ray-address {address}: {first_line(error)}") from None
    try:
        yield
    finally:
        ray.shutdown()


def execute_on_ray(plan: RunPlan, options: RayOptions) -> dict[str, Any]:
    """`loscar run --ray-address`, like `execute`.

    Raises:
        LoscarError: the run could not be done.
    """
    from loscar.tasks import load_task

    # Ray prints messages about lost processes on standard output, where --json writes the summary.
    with contextlib.redirect_stdout(sys.stderr if plan.args.json else sys.stdout), ray_connection(options):
        if options.working_dir is not None:
            sys.path[:0] = [str(options.working_dir.resolve()), os.getcwd()]
        # The final evaluation needs the task here: load it before anything is started, to find its errors early.
        load_task(plan.workers[0].task, plan.workers[0].data_dir, plan.args.download)
        try:
            return execute_run(plan, make_run=lambda *parts: RayRun(*parts, ray=options))
        except WorkerFailedError as error:
            raise error.with_hint("Ray keeps the logs of its actors: see its dashboard, or `ray logs`") from None
