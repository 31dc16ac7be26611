"""`loscar fetch`: downloads a server's model into a file."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

import numpy as np

from loscar_cli.strict_json import print_json
from loscar_core.errors import ConfigError, ConnectError, ModelUnavailableError, ResourceError, RunMismatchError
from loscar_core.protocol.layout import Shard, concat_shard_layouts
from loscar_core.server.status import RunStatus
from loscar_proto.formats.model_file import model_file_bytes, save_model
from loscar_proto.rpc.address import parse_servers
from loscar_proto.rpc.admin_client import Client, FetchedModel
from loscar_proto.rpc.auth import ClientSecurity


async def fetch(
    servers: str | None, security: ClientSecurity, out: Path, config_from: str | None = None, *, as_json: bool
) -> int:
    """Write the consensus of the last committed round to `out`, and print the round.

    Args:
        servers: HOST:PORT, or several addresses as a worker takes them: alternatives are tried in turn, and the parts
            of several shards are put together (each as of its own last round).
        out: replaced if it exists; written completely or not at all.
        config_from: write a folder for Hugging Face's `from_pretrained`, with the configuration of this folder or of
            this model on the Hub.

    Raises:
        ConfigError: `out` cannot be written, or there is no such configuration; checked before the model is fetched.
        ConnectError: no server answers.
        ModelUnavailableError: the server's run has not begun, or is being recovered.
        RunMismatchError: the servers are not the shards of one run, in order.
        ResourceError: the disk is full.
    """
    shards = parse_servers(servers, "--server")
    save = save_model
    if config_from is not None:
        from loscar_cli.export.huggingface import find_source, save_pretrained

        source = find_source(config_from)
        if out.exists() and out.samefile(source):
            raise ConfigError(f"--output {out} is the folder of --config-from, which stays as it is: name another one")
        save = partial(save_pretrained, source)
    _check_writable(out, folder=config_from is not None)
    parts = [await _part(Shard(i, len(shards)), addresses, security) for i, addresses in enumerate(shards)]
    status, first = parts[0]
    for (other, _), addresses in zip(parts, shards, strict=True):
        if other.run_id != status.run_id:
            raise RunMismatchError(f"{addresses[0]} holds run {other.run_name}, not {status.run_name}")
    if config_from is None and status.phase == "finished":
        save = partial(save_model, end_marker=status.end_marker)
    layout = concat_shard_layouts([part.layout for _, part in parts])
    vector = first.vector if len(parts) == 1 else np.concatenate([part.vector for _, part in parts])
    try:
        save(out, layout, vector, first.statistics)
    except OSError as error:
        raise ResourceError(f"--output {out} cannot be written: {error.strerror or error}") from None
    size = model_file_bytes(layout)
    if as_json:
        found = {"file": str(out), "run_id": status.run_id, "phase": status.phase, "bytes": size}
        print_json({**found, "term": first.position.term, "round": first.position.round})
    else:
        print(f"{out}: {size:,} bytes of run {status.run_name} at {first.position}, which is {status.phase}")
    return 0


async def _part(shard: Shard, addresses: tuple[str, ...], security: ClientSecurity) -> tuple[RunStatus, FetchedModel]:
    """The status of one shard and its part of the model, from the first address that has it."""
    for last, address in enumerate(addresses, 1 - len(addresses)):
        client = Client(address, security)
        try:
            status = await client.status()
            if (found := status.config.get("shard")) != str(shard):
                raise RunMismatchError(f"{address} is shard {found} of its run, not {shard}")
            return status, await client.fetch_model()
        except (ConnectError, ModelUnavailableError):
            if last == 0:
                raise
        finally:
            await client.close()
    raise AssertionError("no address")


def _check_writable(out: Path, *, folder: bool) -> None:
    """Raises ConfigError if the file or folder cannot be written, before a large model is fetched in vain."""
    reason = None
    if out.exists() and out.is_dir() != folder:
        reason = "it is a file" if folder else "it is a folder"
    elif not out.parent.is_dir():
        reason = f"there is no folder {out.parent}"
    elif not os.access(out.parent, os.W_OK):
        reason = f"no permission to write in {out.parent}"
    if reason is not None:
        raise ConfigError(f"--output {out} cannot be written: {reason}")
