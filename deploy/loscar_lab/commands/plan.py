"""`loscar plan`: the settings that a run will choose for given links, and its cost."""

from __future__ import annotations

import sys
from argparse import ArgumentParser, Namespace
from itertools import groupby
from typing import TYPE_CHECKING

from loscar_cli import options
from loscar_cli.extras import require_package
from loscar_cli.strict_json import print_json

if TYPE_CHECKING:
    from loscar_lab.plan.planner import Question

DECIDED = ("method", "density", "selection", "wire_dtype", "local_steps", "sync_interval", "overlap_steps")


def add_arguments(plan: ArgumentParser) -> None:
    from loscar_core.protocol.config import RunConfig

    plan.add_argument("--params", metavar="D", required=True, help="trainable parameters of the model, such as 124M")
    plan.add_argument("--step-time", metavar="TIME", required=True, help="how long one step takes")
    plan.add_argument("--link", metavar="SPEC", default=options.DEFAULT_LINK, help="each worker's link; ; separates")
    text = "the server's own link, which all workers share (default: fast enough)"
    plan.add_argument("--server-link", metavar="SPEC", help=text)
    plan.add_argument("--workers", metavar="N", default="4", help="how many workers")
    plan.add_argument("--slowdown", metavar="F[,F…]", default="1", help="how many times slower each worker is")
    options.add_json(plan)
    options.add_fields(plan.add_argument_group("what is decided already"), RunConfig, *DECIDED)
    rest = plan.add_argument_group("for the commands")
    rest.add_argument("--server", metavar="HOST:PORT", default="0.0.0.0:50051", help="where the server will be")
    rest.add_argument("--task", default="package.module:factory", help="what the workers will train")


def question_of(args: Namespace) -> Question:
    """Raises ConfigError for every wrong value, and for values that exclude each other."""
    from loscar_lab.plan.planner import Question, Seat, shared
    from loscar_netem.link_spec import LinkSpec, parse_links

    count = options.parse_int("--workers", args.workers, 1, 1 << 16)
    step_s = options.parse_seconds("--step-time", args.step_time, positive=True)
    own = None if args.server_link is None else LinkSpec.parse(args.server_link)
    links = [link if own is None else shared(link, own, count) for link in parse_links(args.link, count)]
    workers = zip(options.parse_slowdowns(args.slowdown, count), links, strict=True)
    alike = [Seat(step_s * factor, link, len(list(same))) for (factor, link), same in groupby(workers)]
    return Question(
        options.parse_int("--params", args.params, 1, 1 << 40), tuple(alike), options.read_run_config(args), own
    )


def run(args: Namespace) -> int:
    require_package("torch", "lab")
    from loscar_cli.monitor.progress_table import make_console
    from loscar_lab.plan.planner import make_plan
    from loscar_lab.plan.report import Place, as_json, show
    from loscar_proto.rpc.address import parse_address

    parse_address(args.server, "--server")
    place = Place(args.server, args.task, args.step_time, args.link, args.slowdown)
    plan = make_plan(question_of(args))
    if args.json:
        print_json(as_json(plan, place))
    else:
        show(plan, place, make_console(sys.stdout))
    return 0
