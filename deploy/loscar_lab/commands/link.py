"""`loscar link`: runs a link emulator."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace

from loscar_cli import options


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("spec", metavar="SPEC", nargs="?", default="wan", help="a preset or rtt=…,jitter=…,rate=…")
    parser.add_argument("--listen", metavar="HOST:PORT", default="127.0.0.1:0", help="address to listen on")
    parser.add_argument("--to", metavar="HOST:PORT", required=True, help="address to forward connections to")
    parser.set_defaults(log_format=None)
    parser.add_argument("--seed", metavar="N", default="0", help="random seed for the jitter")


def run(args: Namespace) -> int:
    from loscar_lab.link_emulator_process import main

    return main(args.listen, args.to, args.spec, options.parse_int("--seed", args.seed))
