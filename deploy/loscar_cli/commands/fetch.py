"""`loscar fetch`: downloads a server's model into a file."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.extras import require_package


def add_arguments(parser: ArgumentParser) -> None:
    options.add_server_address(parser)
    parser.add_argument("--output", metavar="FILE", type=Path, default=Path("model.safetensors"), help="output file")
    parser.add_argument(
        "--config-from",
        metavar="DIR|NAME",
        help="write --output as a directory for Hugging Face's from_pretrained, copying the configuration and "
        "tokenizer from this directory (such as a worker's latest checkpoint) or Hub model",
    )
    options.add_json_option(parser)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log()
    if args.config_from is not None:
        require_package("transformers", "huggingface", "--config-from")
    from loscar_cli.export.fetch import fetch
    from loscar_proto.system import event_loops

    return event_loops.run(
        fetch(args.server, options.read_client_security(args), args.output, args.config_from, as_json=args.json)
    )
