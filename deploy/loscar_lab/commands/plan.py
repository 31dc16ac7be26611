"""`loscar plan`: estimates how often a run averages its model, and the traffic and memory that it needs.

The server's auto-tuner chooses the settings, from round times that follow from the link. The estimate assumes equal
workers and ignores CPU time, so a large model on a fast link is averaged less often than predicted.
"""

from __future__ import annotations

import math
from argparse import ArgumentParser, Namespace
from dataclasses import replace
from typing import Any

from loscar_cli import options
from loscar_cli.strict_json import print_json
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import WorkerReport
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.protocol.round_plan import RoundPlan, plan_round
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server.aggregation.autotune import AutoTuner, WorkerSpeedEstimator
from loscar_core.server.traffic_estimate import DAY_S
from loscar_core.units import format_bytes, format_duration
from loscar_lab.netem.link_spec import LinkSpec

TUNING_ROUNDS = 20
PLANNED_STEP = 1000
"""The estimate describes a worker after this many steps. Split work needs more traffic earlier, and less later."""


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("--params", metavar="D", required=True, help="trainable parameters of the model, such as 124M")
    parser.add_argument("--step-time", metavar="TIME", required=True, help="time of one optimizer step without LOSCAR")
    parser.add_argument("--link", metavar="SPEC", default=options.DEFAULT_LINK, help="link of each worker")
    parser.add_argument("--server-link", metavar="SPEC", default="none", help="the server's link, which workers share")
    parser.add_argument("--workers", metavar="N", default="4", help="number of workers")
    text = "plan for machines that train at their own pace, instead of splitting a script's batches"
    parser.add_argument("--no-split-work", action="store_true", help=text)
    options.add_json_option(parser)
    options.add_dataclass_options(parser, RunConfig, "density", "wire_dtype", "sync_interval")


def estimate_run(args: Namespace) -> dict[str, Any]:
    """Return the estimate, in seconds and in bytes per direction. Raises ConfigError for invalid options."""
    size = options.parse_int("--params", args.params, 1, 1 << 36)
    workers = options.parse_int("--workers", args.workers, 1, 1 << 16)
    config = replace(options.read_run_config(args), split_work=not args.no_split_work)
    link, server = LinkSpec.parse(args.link), LinkSpec.parse(args.server_link)
    up, down = (
        min(own.rate_bytes_per_s or math.inf, (shared.rate_bytes_per_s or math.inf) / workers)
        for own, shared in ((link.up, server.down), (link.down, server.up))
    )
    step_s = options.parse_seconds("--step-time", args.step_time, positive=True) / (workers if config.split_work else 1)
    speed = WorkerSpeedEstimator()
    speed.on_report(WorkerReport(steps=PLANNED_STEP, rtt_s=link.rtt_s + server.rtt_s))
    speed.step_s = step_s
    tuner = AutoTuner(config, size, TransferSizes())

    def next_plan() -> RoundPlan:
        plan = plan_round(config, size, TransferSizes(), 1, tuner.count, tuner.wire_dtype, stopping=False)
        return replace(plan, has_large_buckets=tuner.has_large_buckets)

    def round_s() -> float:  # The faster direction overlaps with the slower one, except for one bucket.
        first_bucket = next_plan().buckets(config.seed, size)[0].size / tuner.count
        return tuner.pause_s + speed.rtt_s + tuner.round_bytes * (1 / min(up, down) + first_bucket / max(up, down))

    for _ in range(TUNING_ROUNDS):
        tuner.on_commit(next_plan(), round_s(), now=0.0)
        tuner.autotune([speed], now=0.0)
    sweep_s = max(step_s, round_s() * size / tuner.count)
    bytes_per_day = tuner.round_bytes * size / tuner.count * DAY_S / sweep_s
    # Beside the global model and a copy for downloads, the server has its residual and momentum in memory or in files.
    server_vectors = 2 if MemoryPolicy.for_model(size).spills_to_disk else 4
    return {
        "density": tuner.count / size,
        "wire_dtype": tuner.wire_dtype.value,
        "seconds_per_coordinate": sweep_s,
        "steps_per_coordinate": sweep_s / step_s,
        "worker_bytes_per_day": bytes_per_day,
        "server_bytes_per_day": workers * bytes_per_day,
        "worker_memory_bytes": 4 * size + 40 * tuner.count + 3 * tuner.round_bytes,  # A replica and a few rounds.
        "server_memory_bytes": 4 * server_vectors * size + 16 * tuner.count + (workers + 2) * tuner.round_bytes,
        "download_seconds": 4 * size / down,
    }


def run(args: Namespace) -> int:
    plan = estimate_run(args)
    if args.json:
        print_json(plan)
        return 0
    shown = plan | {key: format_bytes(value) for key, value in plan.items() if "bytes" in key}
    shown |= {key: format_duration(value) for key, value in plan.items() if "seconds" in key}
    print(
        "each round       {density:.2%} of the weights, in {wire_dtype}\n"
        "each coordinate  is averaged once in {seconds_per_coordinate}, or {steps_per_coordinate:,.0f} steps\n"
        "traffic per day  {worker_bytes_per_day} per worker and {server_bytes_per_day} at the server, each way\n"
        "memory           {worker_memory_bytes} more per worker, and {server_memory_bytes} for the server\n"
        "a late joiner    downloads the model in {download_seconds}".format_map(shown)
    )
    return 0
