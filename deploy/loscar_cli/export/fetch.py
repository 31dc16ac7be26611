"""`loscar fetch`: downloads a server's model into a file."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import numpy as np

from loscar_cli.strict_json import print_json
from loscar_core.errors import ConfigError, RunMismatchError
from loscar_core.protocol.shard import Shard, concat_shard_layouts
from loscar_core.server.status import RunStatus
from loscar_proto.formats.model_file import model_file_bytes, save_model
from loscar_proto.rpc.address import parse_servers
from loscar_proto.rpc.admin_client import AdminClient, FetchedModel
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.system.atomic_files import check_writable, explain_write_error


async def fetch(
    servers: str | None, security: ClientSecurity, output: Path, config_from: str | None = None, *, as_json: bool
) -> int:
    """Download the global model of the last committed round, save it, and print a summary. Return the exit code.

    Args:
        servers: The servers, in the syntax of `parse_servers`. The models of several shards are concatenated,
            each as of its own last round.
        security: Token and TLS settings of the client.
        output: File to replace atomically, or the directory to write with `config_from`.
        config_from: Directory or Hugging Face Hub model whose configuration is used to export for `from_pretrained`.
        as_json: If true, print the summary as JSON.

    Raises:
        ConfigError: If `output` is not writable or `config_from` does not exist. This is checked before the download.
        ConnectError: If no server replies.
        ModelUnavailableError: If the run has not started or is being recovered.
        RunMismatchError: If the servers are not the shards of one run, in order.
        ResourceError: If writing the model fails.
    """
    shards = parse_servers(servers)
    save = save_model
    if config_from is not None:
        from loscar_cli.export.huggingface import resolve_config_directory, save_pretrained

        source = resolve_config_directory(config_from)
        if output.exists() and output.samefile(source):
            raise ConfigError(f"--output {output} is the --config-from directory: choose another one")
        save = partial(save_pretrained, source)
    check_writable("--output", output, is_directory=config_from is not None)
    fetched = [await _fetch_shard(Shard(i, len(shards)), address, security) for i, address in enumerate(shards)]
    status, first = fetched[0]
    for (other, _), address in zip(fetched, shards, strict=True):
        if other.run_id != status.run_id:
            raise RunMismatchError(f"{address} serves run {other.run_name}, not {status.run_name}")
    if config_from is None and status.phase == "finished":
        save = partial(save_model, end_marker=status.end_marker)
    layout = concat_shard_layouts([model.layout for _, model in fetched])
    vector = first.vector if len(fetched) == 1 else np.concatenate([model.vector for _, model in fetched])
    with explain_write_error(f"--output {output}"):
        save(output, layout, vector, first.buffers)
    size = model_file_bytes(layout)
    if as_json:
        result = {"file": str(output), "run_id": status.run_id, "phase": status.phase, "bytes": size}
        print_json({**result, "term": first.position.term, "round": first.position.round})
    else:
        print(f"{output}: {size:,} bytes from round {first.position.round} of run {status.run_name} ({status.phase})")
        if config_from is None and layout.has_unsaved_state:
            print("the file lacks frozen tensors or extra state: load it with strict=False into a model that has them")
    return 0


async def _fetch_shard(shard: Shard, address: str, security: ClientSecurity) -> tuple[RunStatus, FetchedModel]:
    async with AdminClient(address, security) as client:
        status = await client.status()
        if (actual := status.config.get("shard")) != str(shard):
            raise RunMismatchError(f"{address} is shard {actual} of its run, not {shard}")
        return status, await client.fetch_model()
