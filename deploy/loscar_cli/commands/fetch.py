"""`loscar fetch`: downloads a server's model into a file."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from contextlib import nullcontext
from pathlib import Path

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.strict_json import print_json
from loscar_core.errors import RunMismatchError
from loscar_core.server.status import RunStatus
from loscar_core.system.atomic_files import check_writable, explain_write_error
from loscar_core.system.new_files import reserving_new_file

DEFAULT_FILE = Path("model.safetensors")


def add_arguments(parser: ArgumentParser) -> None:
    options.add_server_address(parser)
    text = f"file to write, which replaces an earlier download (default: a new {DEFAULT_FILE})"
    parser.add_argument("--output", metavar="FILE", type=Path, help=text)
    options.add_json_option(parser)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    """Save the global model of the last committed round. Shards are concatenated, each as of its own last round.

    Raises:
        ConfigError: If `--output` is not writable. This is checked first.
        ModelUnavailableError: If the run has not started or is being recovered.
        RunMismatchError: If the servers are not the shards of one run, in order.
    """
    silence_grpc_log()
    import numpy as np

    from loscar_cli.hosts.remote_run import reach_servers
    from loscar_core.protocol.shard import Shard, concat_shard_layouts
    from loscar_core.system import event_loops
    from loscar_proto.formats.model_file import model_file_bytes, save_model
    from loscar_proto.rpc.admin_client import AdminClient, FetchedModel

    async def fetch_shard(shard: Shard, address: str) -> tuple[RunStatus, FetchedModel]:
        async with AdminClient(address, security) as client:
            status = await client.status()
            if (actual := status.config.get("shard")) != str(shard):
                raise RunMismatchError(f"{address} is shard {actual} of its run, not {shard}")
            return status, await client.fetch_model()

    async def fetch_shards() -> tuple[list[str], list[tuple[RunStatus, FetchedModel]]]:
        async with reach_servers(args.server) as shards:
            return shards, [await fetch_shard(Shard(i, len(shards)), address) for i, address in enumerate(shards)]

    security = options.read_client_security(args)
    if args.output is not None:
        check_writable("--output", args.output)
    shards, fetched = event_loops.run(fetch_shards())
    status, first = fetched[0]
    for (other, _), address in zip(fetched, shards, strict=True):
        if other.run_id != status.run_id:
            raise RunMismatchError(f"{address} serves run {other.run_name}, not {status.run_name}")
    layout = concat_shard_layouts([model.layout for _, model in fetched])
    vector = first.vector if len(fetched) == 1 else np.concatenate([model.vector for _, model in fetched])
    target = reserving_new_file(DEFAULT_FILE) if args.output is None else nullcontext(args.output)
    with explain_write_error(f"--output {args.output or DEFAULT_FILE}"), target as output:
        save_model(output, layout, vector, first.buffers, is_shared=True)
    size = model_file_bytes(layout)
    if args.json:
        result = {"file": str(output), "run_id": status.run_id, "phase": status.phase, "bytes": size}
        print_json({**result, "term": first.position.term, "round": first.position.round})
    else:
        print(f"{output}: {size:,} bytes from round {first.position.round} of run {status.run_name} ({status.phase})")
        if layout.has_unsaved_state:
            print("the file lacks frozen tensors or extra state: load it with strict=False into a model that has them")
    return 0
