"""`loscar fetch`: downloads a server's model into a file."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from loscar_cli import options as o
from loscar_cli.commands import quiet_grpc
from loscar_cli.extras import require


def declare(parser: ArgumentParser) -> None:
    o.add_servers(parser)
    parser.add_argument("--output", metavar="FILE", type=Path, default=Path("model.safetensors"), help="write it here")
    parser.add_argument(
        "--config-from",
        metavar="DIR|NAME",
        help="make --output a folder that Hugging Face's from_pretrained loads, with the configuration and tokenizer "
        "of this one, such as a worker's newest checkpoint, or of this model on the Hub",
    )
    o.add_json(parser)
    o.add_client(parser)


def run(args: Namespace) -> int:
    quiet_grpc()
    if args.config_from is not None:
        require("transformers", "huggingface", "--config-from")
    import uvloop

    from loscar_cli.export.fetch import fetch

    return uvloop.run(fetch(args.server, o.client_security(args), args.output, args.config_from, as_json=args.json))
