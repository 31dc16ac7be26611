"""`loscar plan`: predicts the settings that a run will choose for given links, and its cost."""

from __future__ import annotations

import logging
import sys
from argparse import ArgumentParser, Namespace
from dataclasses import replace
from itertools import groupby
from typing import TYPE_CHECKING

from loscar_cli import options
from loscar_cli.extras import require_package
from loscar_cli.strict_json import print_json

if TYPE_CHECKING:
    from loscar_lab.plan.run_estimator import ClusterScenario

CONFIG_OPTIONS = ("method", "density", "selection", "wire_dtype", "local_steps", "sync_interval", "overlap_steps")


def add_arguments(parser: ArgumentParser) -> None:
    from loscar_core.protocol.config import RunConfig

    parser.add_argument("--params", metavar="D", required=True, help="trainable parameters of the model, such as 124M")
    parser.add_argument("--step-time", metavar="TIME", required=True, help="time of one optimizer step without LOSCAR")
    parser.add_argument(
        "--link",
        metavar="SPEC",
        default=options.DEFAULT_LINK,
        help="link of all workers, or one per worker separated by ;",
    )
    text = "the server's own link, which all workers share (default: unlimited)"
    parser.add_argument("--server-link", metavar="SPEC", help=text)
    parser.add_argument("--workers", metavar="N", default="4", help="number of workers")
    parser.add_argument("--slowdown", metavar="F[,F…]", default="1", help="how many times slower each worker is")
    text = "plan for machines that train at their own pace, instead of splitting a script's batches"
    parser.add_argument("--no-split-work", action="store_true", help=text)
    options.add_json_option(parser)
    options.add_dataclass_options(parser.add_argument_group("fixed settings"), RunConfig, *CONFIG_OPTIONS)


def read_scenario(args: Namespace) -> ClusterScenario:
    """Describe the model, workers and links to estimate from the options. Raises ConfigError for invalid values."""
    from loscar_lab.netem.link_spec import LinkSpec, parse_links
    from loscar_lab.plan.run_estimator import ClusterScenario, WorkerGroup, divide_server_bandwidth

    count = options.parse_int("--workers", args.workers, 1, 1 << 16)
    step_s = options.parse_seconds("--step-time", args.step_time, positive=True)
    server_link = None if args.server_link is None else LinkSpec.parse(args.server_link)
    links = [
        link if server_link is None else divide_server_bandwidth(link, server_link, count)
        for link in parse_links(args.link, count)
    ]
    workers = zip(options.parse_slowdowns(args.slowdown, count), links, strict=True)
    groups = [WorkerGroup(step_s * factor, link, len(list(members))) for (factor, link), members in groupby(workers)]
    return ClusterScenario(
        options.parse_int("--params", args.params, 1, 1 << 40),
        tuple(groups),
        replace(options.read_run_config(args), split_work=not args.no_split_work),
        server_link,
    )


def run(args: Namespace) -> int:
    require_package("torch", "lab")
    from loscar_cli.monitor.display import make_console
    from loscar_lab.plan.estimate_output import plan_to_json, print_plan
    from loscar_lab.plan.run_estimator import estimate_run

    emulation = ["--link", args.link, "--step-time", args.step_time, "--slowdown", args.slowdown]
    logging.disable(logging.WARNING)  # The simulated workers' messages are not about a run of the user.
    try:
        plan = estimate_run(read_scenario(args))
    finally:
        logging.disable(logging.NOTSET)
    if args.json:
        print_json(plan_to_json(plan, emulation))
    else:
        print_plan(plan, emulation, make_console(sys.stdout))
    return 0
