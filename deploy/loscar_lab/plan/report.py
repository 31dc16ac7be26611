"""Prints a plan: as commands to run, as JSON, or as a table."""

from __future__ import annotations

import math
import re
import shlex
import textwrap
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from rich.console import Console
from rich.table import Table

from loscar_cli.options import to_arguments, to_settings
from loscar_core.protocol.round_plan import num_final_rounds, resolve_selection
from loscar_core.protocol.sizes import Sizes
from loscar_core.server.config import ServerLimits
from loscar_core.units import size, span, speed
from loscar_lab.plan.planner import DAY_S, Plan
from loscar_lab.speedup import describe_expected

TICKET = "TICKET"
_LISTED_WORKERS = 3
_WIDTH = 110
"""Of a command's lines, unless the terminal has less."""


@dataclass(frozen=True, slots=True)
class Place:
    """Where the planned run takes place, from the command line.

    Attributes:
        server: HOST:PORT.
        task: what the workers train.
        step_time, link: the texts of the options.
        slowdown: of each worker; None if all are equal.
    """

    server: str
    task: str
    step_time: str
    link: str
    slowdown: str | None


def round_timeout_s(plan: Plan) -> float | None:
    """The server's --round-timeout, if its default would close rounds too early."""
    finals = max(1, num_final_rounds(plan.question.config, plan.question.dimension, Sizes()))
    longest = max(plan.final_s / finals, plan.round_s)
    return None if 1.5 * longest <= ServerLimits().round_timeout_s else math.ceil(2 * longest)


def commands(plan: Plan, place: Place) -> dict[str, Any]:
    """The shell commands `server`, `workers` (one per worker) and `try`, the run on one machine; and `loop`, the line
    of Python that stands for a worker's command around a loop of one's own."""
    timeout_s = round_timeout_s(plan)
    options = to_arguments(to_settings(plan.question.config)) + (
        [] if timeout_s is None else [f"--round-timeout={timeout_s:g}s"]
    )
    host, _, port = place.server.rpartition(":")
    listen, joined = ["--listen", place.server], ["--server", place.server]
    if host not in ("127.0.0.1", "localhost", "[::1]"):
        listen, joined = ["--listen", f"0.0.0.0:{port}"], ["--join", TICKET]
        listen += [] if host == "0.0.0.0" else ["--advertise", host]
    count = str(plan.question.workers)
    server = ["loscar", "server", *listen, "--min-workers", count, *options]
    worker = ["loscar", "worker", *joined, "--task", place.task, "--num-partitions", count]
    slots = [[*worker, "--name", f"w{i}", "--slot", str(i)] for i in range(plan.question.workers)]
    attempt = ["loscar", "run", "--task", place.task, "--workers", count, "--link", place.link]
    attempt += ["--step-time", place.step_time, "--slowdown", place.slowdown or "1", *options]
    return {
        "server": shlex.join(server),
        "workers": [shlex.join(w) for w in slots],
        "loop": f'with loscar.join("{joined[1]}", model) as session:',
        "try": shlex.join(attempt),
    }


def as_json(plan: Plan, place: Place) -> dict[str, Any]:
    """All figures of a plan; times in seconds, sizes in bytes, lists by slot."""
    question = plan.question
    each = plan.by_worker
    server_in, server_out = plan.server_bytes_per_day
    worker_memory, server_memory = plan.memory()
    return {
        "params": question.dimension,
        "workers": question.workers,
        "speedup_low": plan.speedup[0],
        "speedup_high": plan.speedup[1],
        "coordinates": plan.count,
        "density": plan.count / question.dimension,
        "wire_dtype": plan.wire_dtype.value,
        "pause_seconds": plan.pause_s,
        "round_seconds": plan.round_s,
        "flight_seconds": plan.flight_s,
        "rounds_per_coordinate": plan.rounds_per_coordinate,
        "seconds_per_coordinate": plan.rounds_per_coordinate * plan.round_s,
        "steps_per_coordinate": plan.steps_per_coordinate,
        "straggler": [c.aside for c in each],
        "steps_per_round": [c.steps for c in each],
        "overlap_steps": [c.overlap_steps for c in each],
        "idle_fraction": [c.idle for c in each],
        "link_share_up": [c.up for c in each],
        "link_share_down": [c.down for c in each],
        "round_payload_bytes": plan.payload,
        "round_wire_bytes_up": max(c.wire_up for c in plan.together),
        "round_wire_bytes_down": max(c.wire_down for c in plan.together),
        "worker_payload_bytes_per_day": plan.payload * DAY_S / plan.round_s,
        "worker_bytes_up_per_day": [c.bytes_per_day[0] for c in each],
        "worker_bytes_down_per_day": [c.bytes_per_day[1] for c in each],
        "server_bytes_in_per_day": server_in,
        "server_bytes_out_per_day": server_out,
        "worker_memory_bytes": worker_memory,
        "server_memory_bytes": server_memory,
        "start_bytes": 4 * question.dimension,
        "start_seconds": plan.start_s,
        "final_round_seconds": plan.final_s,
        "round_cap_seconds": round_timeout_s(plan),
        "commands": commands(plan, place),
    }


def show(plan: Plan, place: Place, console: Console) -> None:
    """Print the plan as a table and commands."""
    console.print(_table(plan))

    width = min(_WIDTH, console.width - len("     \\"))

    def say(text: str) -> None:
        console.print(text, highlight=False, markup=False, soft_wrap=True)

    if round_timeout_s(plan) is not None:
        remark = (
            "--round-timeout: with the server's default, rounds would be closed without those who are still sending."
        )
        say("\n" + textwrap.fill(remark, width))
    lines = commands(plan, place)
    workers = lines["workers"]
    say(f"\nTo try it on one machine:\n\n{_broken(lines['try'], width)}")
    say(f"\nTo run it:\n\n{_broken(lines['server'], width)}")
    for line in workers[:_LISTED_WORKERS]:
        say(_broken(line, width))
    if len(workers) > _LISTED_WORKERS:
        say(f"    # and so on, to --name w{len(workers) - 1} --slot {len(workers) - 1}")
    if TICKET in workers[0]:
        say(f"\n{TICKET} is the text loscar://… that the server prints.")
    say(f"\nAround a loop of your own, which calls session.step(loss) after each step:\n\n    {lines['loop']}")


def _broken(line: str, width: int) -> str:
    """Break a command into lines at its options, with backslashes."""
    lines, current = [], ""
    for piece in re.split(r" (?=--)", line):
        if current and len(current) + len(piece) >= width:
            lines.append(current)
            current = "    " + piece
        else:
            current = f"{current} {piece}" if current else piece
    return textwrap.indent(" \\\n".join([*lines, current]), "    ")


def _table(plan: Plan) -> Table:
    config, n = plan.question.config, plan.question.workers
    server_in, server_out = plan.server_bytes_per_day
    table = Table(show_header=False, box=None, pad_edge=False)
    table.add_column(no_wrap=True)
    table.add_column()
    row = table.add_row

    row("expected speedup", describe_expected(*plan.speedup))
    share = plan.count / plan.question.dimension
    selection = resolve_selection(config, plan.question.dimension, Sizes())
    row("density", f"{share:.4g} by {selection.value}: {plan.count:,} coordinates a round")
    row("values", f"{plan.wire_dtype.value}: {size(plan.payload)} a round each way")
    row("a round", f"every {span(plan.round_s)}, {span(plan.flight_s)} of it in flight")
    apart = plan.rounds_per_coordinate
    steps = _range(apart * c.steps for c in plan.together)
    row("each coordinate", f"once in {span(apart * plan.round_s)}, {steps} steps")
    if plan.workers_aside:
        row("beside the rounds", f"{plan.workers_aside} of {n} workers, since the others would wait for their links")
    row("staleness", f"{_range(c.overlap_steps for c in plan.together)} steps from a worker's values to their merge")
    idle = max(c.idle for c in plan.courses)
    row("training waits", f"{idle:.1%} of the time" if idle else "never")
    busiest = max(plan.courses, key=lambda c: max(c.up, c.down))
    row("the link is busy", f"up {busiest.up:.0%}, down {busiest.down:.0%} of the time")
    for number, line in enumerate(_worker_traffic(plan)):
        row("" if number else "traffic a day", line)
    row("", f"the server in {size(server_in)}, out {size(server_out)}")
    own = plan.question.server_link
    rates = f"{speed(server_in / DAY_S)} in, {speed(server_out / DAY_S)} out on average"
    row("the server's link", f"{rates}{'' if own else '; --server-link says what it can do'}")
    worker, server = map(size, plan.memory())
    row("memory", f"about {worker} for a worker, besides model and optimizer; {server} for the server")
    row("start and end", f"up to {span(plan.start_s)} to hand out the model, {span(plan.final_s)} for the end")
    return table


def _worker_traffic(plan: Plan) -> list[str]:
    """Return the daily traffic of each group of equal workers, or one line if it is the same for all."""
    texts = ["up {}, down {}".format(*map(size, course.bytes_per_day)) for course in plan.courses]
    if len(set(texts)) == 1:
        return [f"each worker {texts[0]}"]
    lines, first = [], 0
    for seat, text in zip(plan.question.seats, texts, strict=True):
        names = f"w{first}" if seat.count == 1 else f"each of w{first} to w{first + seat.count - 1}"
        lines.append(f"{names} {text}")
        first += seat.count
    return lines


def _range(values: Iterable[float]) -> str:
    """One number, or the least and the largest."""
    spread = sorted({f"{v:.3g}" for v in values}, key=float)
    return spread[0] if len(spread) == 1 else f"{spread[0]} to {spread[-1]}"
