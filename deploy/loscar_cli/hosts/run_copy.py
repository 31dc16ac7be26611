"""Keeps a copy of a run's checkpoints and results on a second host, so that the run survives its main host.

Hosts cannot log in to each other, and the launching machine may be off. So the copy travels through the server's port,
as one call. The client sends the stamps of the files that it has. The server replies with the stamps of all current
files, and then with the changed files. Both lists may exceed a message, so each direction is a stream of bytes.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import IO, TYPE_CHECKING, Any

import grpc

from loscar_cli.hosts.remote.messages import decode, encode
from loscar_cli.hosts.remote.whole_files import copy_whole_files, require_room
from loscar_cli.hosts.remote.workspace import (
    CONTACT_FILE,
    FileStamp,
    HostError,
    Workspace,
    describe_error,
    list_files,
    list_results,
    read_stamps,
)
from loscar_cli.hosts.run_files import HANDED_OVER_FILE, list_newest_checkpoints
from loscar_core.errors import AuthenticationError, LoscarError, ResourceError
from loscar_core.project.earlier_files import find_results, is_replaying
from loscar_core.project.used_files import RECORD_FILE, UsedFiles
from loscar_core.system.processes import list_process_tree, list_written_files
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.channel import connect
from loscar_proto.rpc.errors import from_rpc_error

if TYPE_CHECKING:
    from loscar_server.admission import AdmissionInterceptor, Context

log = logging.getLogger("loscar")

SERVICE_NAME, METHOD_NAME, KEY_HEADER = "loscar.v1.RunCopy", "Copy", "loscar-copy-key"

MAX_TIME_FRACTION = 0.015
"""A copy shares the disks, the CPUs and the connection with the training, for at most this part of the time."""

MIN_INTERVAL_S = 10.0
POLL_INTERVAL_S = 2.0

CHUNK_BYTES = 1 << 17
CHUNK_TIMEOUT_S, FIRST_CHUNK_TIMEOUT_S = 120.0, 1800.0

IMMUTABLE_SUFFIXES = ".pt", ".safetensors"
"""LOSCAR replaces such files of a run atomically, so a hard link to one is as good as a copy."""


def _split(data: bytes) -> list[bytes]:
    return [data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES)]


class CopySource:
    """The main host's side, which runs in the server's process. `key` is the value of `COPY_KEY_VARIABLE`."""

    def __init__(self, workspace: Workspace, run_name: str, key: str, admission: AdmissionInterceptor) -> None:
        self._workspace = workspace
        self._run_dir = workspace.runs / run_name
        self._key = key
        self._admission = admission

    def make_rpc_handler(self) -> grpc.GenericRpcHandler:
        methods = {METHOD_NAME: grpc.stream_stream_rpc_method_handler(self._serve)}
        handler: grpc.GenericRpcHandler = grpc.method_handlers_generic_handler(SERVICE_NAME, methods)
        return handler

    async def _serve(self, requests: Any, context: Context) -> None:
        key = dict(context.invocation_metadata()).get(KEY_HEADER, "")
        if not hmac.compare_digest(key.encode(), self._key.encode()):
            await self._admission.reject(context, AuthenticationError("only the run's own host may copy its files"))
        async with self._admission.admit_member(context):
            known = decode(b"".join([chunk async for chunk in requests]))
            with tempfile.TemporaryDirectory(dir=self._workspace.job, ignore_cleanup_errors=True) as staging:
                try:
                    stamps, changed = await asyncio.to_thread(self._stage, known, Path(staging))
                except (HostError, OSError) as error:
                    await self._admission.reject(context, ResourceError(describe_error(error)[0]))
                links = {name: os.readlink(path) for name, path in changed.items() if path.is_symlink()}
                modes = {name: stat.S_IMODE(path.stat().st_mode) for name, path in changed.items() if name not in links}
                for chunk in _split(f"{encode([stamps, links, modes])}\n".encode()):
                    await self._admission.write_or_reject(context, chunk)
                for name in modes:
                    with changed[name].open("rb") as file:
                        while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
                            await self._admission.write_or_reject(context, chunk)

    def _list_sources(self) -> dict[str, str]:
        """Return the workspace's path of each file of the copy, or nothing if the run could not continue from it."""
        workspace, run_dir = self._workspace, self._run_dir
        run_files = list_files(run_dir)
        if not (checkpoints := list_newest_checkpoints(run_files)) or is_replaying(
            UsedFiles(workspace.project, run_dir)
        ):
            return {}
        needed = [*checkpoints, *filter(HANDED_OVER_FILE.fullmatch, run_files), *run_files.keys() & {RECORD_FILE}]

        # The results of an earlier job count too, although they have been fetched.
        manifest = workspace.read_manifest()
        files = workspace.list_project(manifest.originals)
        earlier = {os.path.relpath(path, workspace.project) for path in find_results(workspace.project, run_dir)}
        results = {*list_results(manifest, files), *earlier & files.keys()}
        sources = {f"run/{path}": f"runs/{run_dir.name}/{path}" for path in needed}
        return sources | {f"project/{path}": f"project/{path}" for path in results}

    def _stage(self, known: Mapping[str, FileStamp], staging: Path) -> tuple[dict[str, FileStamp], dict[str, Path]]:
        """Return the stamps of the next copy's files, and where those are staged that differ from the `known` ones."""
        root, sources = self._workspace.root, self._list_sources()
        current = read_stamps(sources.values(), root)
        changed = {name: path for name, path in sources.items() if current.get(path) != known.get(name)}
        mutable = []
        for name, path in changed.items():
            if name.startswith("run/") and name.endswith(IMMUTABLE_SUFFIXES):
                (staging / path).parent.mkdir(parents=True, exist_ok=True)
                os.link(root / path, staging / path)  # If the file is gone, the others no longer fit together.
            else:
                mutable.append(path)
        launch = list_process_tree(os.getppid())
        copy_whole_files(root, mutable, staging, lambda: list_written_files(launch), patience_s=0)

        # A file that is being written keeps its earlier version.
        staged = read_stamps(changed.values(), staging)
        stamps = {
            name: staged.get(path) or known.get(name)
            for name, path in sources.items()
            if path in current or path in staged
        }
        files = {name: staging / path for name, path in changed.items() if path in staged}
        return {name: stamp for name, stamp in stamps.items() if stamp}, files


class CopyKeeper:
    """The second host's side, which runs in its `loscar join`. `directory` gets the numbered versions of the copy."""

    def __init__(self, server: str, key: str, directory: Path) -> None:
        self._server = server
        self._key = key
        self._directory = directory
        self._workspace = Workspace(directory.parents[1])
        self._started_s = self._busy_until_s = 0.0  # Of the latest attempt, even if it has failed.

    async def run(self, read_silence_s: Callable[[], float]) -> None:
        """Renew the copy until this task is cancelled. `read_silence_s` returns the time since the server's answer."""
        await asyncio.gather(self._renew_copies(), self._record_contact(read_silence_s))

    async def _record_contact(self, read_silence_s: Callable[[], float]) -> None:
        previous_s = read_silence_s()
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            if (silence_s := read_silence_s()) < previous_s + POLL_INTERVAL_S / 2:
                with suppress(OSError):
                    (self._directory / CONTACT_FILE).touch()
            previous_s = silence_s

    async def _renew_copies(self) -> None:
        last_problem = ""
        while True:
            self._started_s = self._busy_until_s = 0.0
            min_interval_s = MIN_INTERVAL_S
            try:
                if not await self.renew():
                    min_interval_s, self._busy_until_s = POLL_INTERVAL_S, self._started_s
            except (LoscarError, HostError, OSError, asyncio.TimeoutError) as error:
                is_outage = isinstance(error, asyncio.TimeoutError) or getattr(error, "retriable", False)
                if not is_outage and self._started_s:  # The main host may have worked in vain.
                    self._busy_until_s = time.monotonic()
                if not is_outage and str(error) != last_problem:
                    log.warning("this host's copy of the run was not renewed: %s", last_problem := str(error))
            await asyncio.sleep(max(min_interval_s, (self._busy_until_s - self._started_s) / MAX_TIME_FRACTION))

    async def renew(self) -> bool:
        """Add a version of the copy, and delete the earlier ones. Return False if the run has saved nothing yet."""
        previous = self._workspace.find_copy(self._directory.name)
        known = {} if previous is None else await asyncio.to_thread(list_files, previous)
        self._directory.mkdir(parents=True, exist_ok=True)
        channel, metadata = await connect(self._server, ClientSecurity())
        try:
            method = channel.stream_stream(f"/{SERVICE_NAME}/{METHOD_NAME}")
            call = method(iter(_split(encode(known).encode())), metadata=[*metadata, (KEY_HEADER, self._key)])
            await asyncio.wait_for(call.initial_metadata(), CHUNK_TIMEOUT_S)
            self._started_s = time.monotonic()  # Until now, the time has gone into round trips.
            header = bytearray()
            while not header.endswith(b"\n"):
                header += await self._read_chunk(call, FIRST_CHUNK_TIMEOUT_S)
            stamps, links, modes = decode(bytes(header))
            if not stamps:
                return False
            require_room(sum(stamps[name][0] for name in modes), self._directory)
            await self._receive(call, previous, stamps, links, modes)
        except grpc.RpcError as error:
            raise from_rpc_error(error, self._server) from None
        finally:
            await channel.close()
        self._busy_until_s = time.monotonic()
        return True

    async def _read_chunk(self, call: Any, timeout_s: float) -> bytes:
        chunk: bytes = await asyncio.wait_for(call.read(), timeout_s)
        if chunk is grpc.aio.EOF:
            raise ResourceError("the copy has ended before its last file")
        self._busy_until_s = time.monotonic()
        return chunk

    async def _receive(
        self,
        call: Any,
        previous: Path | None,
        stamps: dict[str, FileStamp],
        links: dict[str, str],
        modes: dict[str, int],
    ) -> None:
        partial = self._directory / "partial"
        await asyncio.to_thread(shutil.rmtree, partial, ignore_errors=True)
        await asyncio.to_thread(_make_directories, partial, stamps)
        for name, mode in modes.items():
            with (partial / name).open("xb") as file:
                while file.tell() < stamps[name][0]:
                    file.write(await self._read_chunk(call, CHUNK_TIMEOUT_S))
                await asyncio.to_thread(_sync, file)
            (partial / name).chmod(mode)

        def complete() -> None:
            for name, (_, modified_ns) in stamps.items():
                if name in links:
                    (partial / name).symlink_to(links[name])
                elif name not in modes and previous is not None:
                    os.link(previous / name, partial / name, follow_symlinks=False)
                os.utime(partial / name, ns=(modified_ns, modified_ns), follow_symlinks=False)
            os.utime(partial)
            version = partial.rename(self._directory / str(1 + int(previous.name if previous else 0)))
            for earlier in set(self._directory.glob("[0-9]*")) - {version}:
                shutil.rmtree(earlier)

        await asyncio.to_thread(complete)


def _make_directories(root: Path, names: Mapping[str, FileStamp]) -> None:
    """Create the directories of a copy's files. They exist before any link, so no link can lead a file elsewhere."""
    for part in ("project", "run"):
        (root / part).mkdir(parents=True)
    for name in map(PurePosixPath, names):
        if name.parts[0] not in ("project", "run") or ".." in name.parts:
            raise ResourceError(f"the main host has sent a file outside of the run: {name}")
        (root / name.parent).mkdir(parents=True, exist_ok=True)


def _sync(file: IO[bytes]) -> None:
    file.flush()
    os.fsync(file.fileno())
