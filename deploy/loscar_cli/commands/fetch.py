"""`loscar fetch`: downloads a server's model into a file."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.extras import require_package


def add_arguments(parser: ArgumentParser) -> None:
    options.add_server_address(parser)
    parser.add_argument("--output", metavar="FILE", type=Path, default=Path("model.safetensors"), help="write it here")
    parser.add_argument(
        "--config-from",
        metavar="DIR|NAME",
        help="make --output a folder that Hugging Face's from_pretrained loads, with the configuration and tokenizer "
        "of this one, such as a worker's newest checkpoint, or of this model on the Hub",
    )
    options.add_json(parser)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log()
    if args.config_from is not None:
        require_package("transformers", "huggingface", "--config-from")
    import uvloop

    from loscar_cli.export.fetch import fetch

    return uvloop.run(
        fetch(args.server, options.read_client_security(args), args.output, args.config_from, as_json=args.json)
    )
