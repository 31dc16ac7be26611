"""`loscar fetch`: brings the files of a run's main host here, or saves a run's model in a file."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.hosts.fleet_record import has_checkpoint
from loscar_cli.hosts.remote_run import RemoteRun
from loscar_cli.log_format import escape
from loscar_cli.run_dir.writer import RunDirectory
from loscar_cli.runs.catalog import Run, add_run_or_server_argument, find_run_unless_server, split_output
from loscar_cli.runs.listing import list_entries
from loscar_cli.runs.observation import Observation, observe, observe_reachable, reach_servers
from loscar_cli.strict_json import print_json
from loscar_core.errors import ModelUnavailableError, RunMismatchError
from loscar_core.project.trainings import find_training_dir
from loscar_core.protocol.position import Position
from loscar_core.server.status import RunStatus
from loscar_core.system import event_loops
from loscar_core.system.atomic_files import check_writable, explain_write_error
from loscar_core.system.new_files import reserving_new_file

DEFAULT_FILE = Path("model.safetensors")


def add_arguments(parser: ArgumentParser) -> None:
    add_run_or_server_argument(parser)
    text = f"file for the model, which replaces an earlier download (default: a new {DEFAULT_FILE}), "
    text += "or the --output of `loscar launch`"
    parser.add_argument("--output", metavar="FILE|DIR", type=Path, help=text)
    options.add_json_option(parser)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    """Fetch what a main host has. Save the model too if the user asks for it, or if the run has nothing else to give.

    Raises:
        ConfigError: If `--output` is not writable. This is checked first.
    """
    silence_grpc_log()
    output, file = split_output(args.output)
    if file is not None:
        check_writable("--output", file)
    launched = find_run_unless_server(args, output)
    if launched is None:
        _download_model(None, file, args)
        return 0

    observation = event_loops.run(observe_reachable(launched))
    is_remote = launched.record is not None and launched.record.main_host is not None
    if observation.is_served and (file is not None or args.server is None or not is_remote):
        _download_model(launched, file, args)
        if file is None and is_remote:
            _fetch_files(observation)
        return 0

    file = file and file.absolute()  # The files go to the project, which may be another directory.
    observation = _fetch_files(observation)
    directory = find_training_dir(observation.run.directory, observation.selected)
    if file is not None or not (is_remote or RunDirectory.is_complete(directory)):
        _save_stored_model(observation, file, as_json=args.json)
    elif args.json:
        print_json(next(entry for entry in list_entries(observation) if entry.directory == str(directory)))
    else:
        print(escape(observation.describe()), f"The run's files are in {directory}.", sep="\n")
    return 0


def _fetch_files(observation: Observation) -> Observation:
    """Bring the files of a run on a main host into the project, and return the run's state afterward."""
    launched = observation.run
    if launched.remote is None:
        return observation
    from loscar_cli.commands.launch import parse_saved_launch
    from loscar_cli.commands.pause import end_processes

    async def preview(remote: RemoteRun) -> None:
        async with remote.open_downloads() as (downloads, found):
            await downloads.preview_results(found.last_launched_ns)
            await downloads.fetch_run()

    output = parse_saved_launch(launched.invocation, launched.directory).output
    launched = replace(launched, directory=output / launched.name)
    if observation.is_going_on and launched.remote is not None:
        event_loops.run(preview(launched.remote))
        return replace(observation, run=launched)
    return event_loops.run(observe(replace(end_processes(launched), number=launched.number)))


def _save_stored_model(observation: Observation, file: Path | None, *, as_json: bool) -> None:
    """Save the model of a run without a server. Raises ModelUnavailableError if this machine does not have it."""
    from loscar_proto.formats.model_file import copy_model, model_file_bytes, save_model
    from loscar_server.checkpoint import load_newest_checkpoint

    directory = find_training_dir(observation.run.directory, observation.selected)
    status, final = observation.statuses[observation.selected], directory / "model.safetensors"
    record = observation.run.record
    if RunDirectory.is_complete(directory) and final.exists():
        with _writing(file) as target:
            copy_model(final, target)
        size, position = final.stat().st_size, Position(status.term, status.round)
    elif (record is None or record.main_host is None) and has_checkpoint(directory):
        newest = load_newest_checkpoint(directory / "checkpoints")
        assert newest is not None
        layout, replica = newest.state.layout, newest.state.replica
        with _writing(file) as target:
            save_model(target, layout, replica.vector, replica.buffers, is_shared=True)
        size, position = model_file_bytes(layout), replica.position
    else:
        hint = " ".join(observation.advise()) or "see `loscar runs`"
        raise ModelUnavailableError(f"{observation.describe()} This machine has no model of it").with_hint(hint)
    _print_result(target, size, status, position, as_json=as_json)


@contextmanager
def _writing(file: Path | None) -> Iterator[Path]:
    target = reserving_new_file(DEFAULT_FILE) if file is None else nullcontext(file)
    with explain_write_error(f"--output {file or DEFAULT_FILE}"), target as path:
        yield path


def _print_result(file: Path, size: int, status: RunStatus, position: Position, *, as_json: bool) -> None:
    if as_json:
        result = {"file": str(file), "run_id": status.run_id, "phase": status.phase, "bytes": size}
        print_json({**result, "term": position.term, "round": position.round})
    else:
        print(f"{file}: {size:,} bytes from round {position.round} of run {status.run_name} ({status.phase})")


def _download_model(launched: Run | None, file: Path | None, args: Namespace) -> None:
    """Save the global model of the last committed round. Shards are concatenated, each as of its own last round.

    Raises:
        ModelUnavailableError: If the run has not started or is being recovered.
        RunMismatchError: If the servers are not the shards of one run, in order.
    """
    import numpy as np

    from loscar_core.protocol.shard import Shard, concat_shard_layouts
    from loscar_proto.formats.model_file import model_file_bytes, save_model
    from loscar_proto.rpc.admin_client import AdminClient, FetchedModel

    async def fetch_shard(shard: Shard, address: str) -> tuple[RunStatus, FetchedModel]:
        async with AdminClient(address, security) as client:
            status = await client.status()
            if (actual := status.config.get("shard")) != str(shard):
                raise RunMismatchError(f"{address} is shard {actual} of its run, not {shard}")
            return status, await client.fetch_model()

    async def fetch_shards() -> tuple[list[str], list[tuple[RunStatus, FetchedModel]]]:
        async with reach_servers(launched, args.server) as shards:
            return shards, [await fetch_shard(Shard(i, len(shards)), address) for i, address in enumerate(shards)]

    security = options.read_client_security(args)
    shards, fetched = event_loops.run(fetch_shards())
    status, first = fetched[0]
    for (other, _), address in zip(fetched, shards, strict=True):
        if other.run_id != status.run_id:
            raise RunMismatchError(f"{address} serves run {other.run_name}, not {status.run_name}")
    layout = concat_shard_layouts([model.layout for _, model in fetched])
    vector = first.vector if len(fetched) == 1 else np.concatenate([model.vector for _, model in fetched])
    with _writing(file) as target:
        save_model(target, layout, vector, first.buffers, is_shared=True)
    _print_result(target, model_file_bytes(layout), status, first.position, as_json=args.json)
    if layout.has_unsaved_state and not args.json:
        print("the file lacks frozen tensors or extra state: load it with strict=False into a model that has them")
