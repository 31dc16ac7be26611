"""Generate the result tables in the Markdown pages from the files in benchmarks/results/.

python benchmarks/figures.py            update the pages between their markers
python benchmarks/figures.py --check    exit with status 1 if a page is out of date
python benchmarks/figures.py NAME       print the table of one result
"""

from __future__ import annotations

import argparse
import ast
import json
import re
import statistics
import sys
from collections.abc import Sequence
from typing import Any

from benchmarks._bench import RESULTS, ROOT
from benchmarks._charts import FLEET_LABELS, format_speedup, time_to_loss

CANDIDATES = ("README.md", "benchmarks/*.md", "docs/**/*.md", "tests/*.md")
PAGES = sorted(
    page for pattern in CANDIDATES for page in ROOT.glob(pattern) if "<!-- table: " in page.read_text(encoding="utf-8")
)
"""The pages that contain generated blocks."""


def load(name: str) -> dict[str, Any]:
    result: dict[str, Any] = json.loads((RESULTS / f"{name}.json").read_text(encoding="utf-8"))
    return result


def markdown_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [headings, ["---"] * len(headings), *rows]
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)


def speedup_sentence() -> str:
    """Return the sentence that states the speedup of two and four equal machines, and the outer step's part in it."""
    gpt = load("speedup")["speedups"]["gpt"]
    one, two, four = (format_speedup(statistics.fmean(gpt[fleet])) for fleet in ("1", "1, 1", "four at 1"))
    return (
        f"In a simulation with 100 Mbit/s connections, **two machines reach the same test loss {two} as fast as one,\n"
        f"and four machines {four}**. Much of that comes from the server's outer step, which gives one machine {one}.\n"
        "The simulation trains a GPT with 0.9M parameters, but each transfer takes as long as for 124M parameters."
    )


def speedup_by_fleet() -> str:
    """Return a table of the speedup for each mix of machines and each workload."""
    speedups = load("speedup")["speedups"]
    workloads = {"gpt": "GPT pretraining", "lora": "LoRA fine-tuning", "cifar10": "ResNet on CIFAR-10"}
    rows = []
    for fleet, label in FLEET_LABELS.items():
        measured = [speedups[workload][fleet] for workload in workloads]
        if any(measured):
            rows.append([label, *(format_speedup(statistics.fmean(seeds)) if seeds else "–" for seeds in measured)])
    return markdown_table(["Machines", *workloads.values()], rows)


def outer_step_gain() -> str:
    """Return a table of the GPT's speedups over the script alone, and over one machine that has the outer step."""
    gpt = {fleet: statistics.fmean(seeds) for fleet, seeds in load("speedup")["speedups"]["gpt"].items() if seeds}
    labels = dict(reversed(FLEET_LABELS.items()))
    rows = [[labels[fleet], f"{gpt[fleet]:.2f}×", f"{gpt[fleet] / gpt['1']:.2f}×"] for fleet in labels if fleet in gpt]
    return markdown_table(["Machines", "Over the script alone", "Over one machine with the outer step"], rows)


def speedup_by_bandwidth() -> str:
    """Return a table of how much sooner the workers reach a single machine's final loss, by size and bandwidth."""
    runs = load("real_sizes_grid")["known"]
    end_s, level = runs["alone"]["curve"][-1]
    speedups = {}
    for key, run in runs.items():
        if key != "alone":
            machines, parameters, link = ast.literal_eval(key)
            mbit = int(link.rpartition("=")[2].removesuffix("mbit"))
            reached_s = time_to_loss(run["curve"], level)
            speedups[parameters, machines, mbit] = format_speedup(end_s / reached_s) if reached_s else "no gain"
    rates = sorted({mbit for _, _, mbit in speedups})
    rows = []
    for parameters, machines in sorted({key[:2] for key in speedups}):
        size = f"{parameters / 1e9:.0f}B" if parameters >= 1e9 else f"{parameters / 1e6:.0f}M"
        rows.append([size, str(machines), *(speedups.get((parameters, machines, mbit), "–") for mbit in rates)])
    return markdown_table(["Trainable parameters", "Machines", *(f"{mbit} Mbit/s" for mbit in rates)], rows)


def systems() -> str:
    """Return a table that compares the systems, each with its best settings."""
    labels = {
        "LOSCAR": "LOSCAR",
        "torchft's Streaming DiLoCo, tuned": "Streaming DiLoCo (torchft)",
        "hivemind, tuned": "Hivemind",
        "torchft's DiLoCo, every 100 steps": "DiLoCo (torchft)",
        "Local SGD, every 100 steps": "Local SGD",
        "one machine alone": "Single machine",
        "forgather, every 100 steps": "forgather",
        "GradientMail, as its README says": "GradientMail",
        "gradients averaged at every step": "Gradient averaging at every step (as in DDP)",
    }
    recorded = {name: cells for name, *cells in load("race")["table"]["rows"]}
    rows = []
    for name, label in labels.items():
        loss, seconds, _, sent, *_ = recorded[name]
        rows.append([label, loss, "–" if name == "one machine alone" else seconds, sent])
    return markdown_table(
        ["System", "Final test loss", "Time to single-machine loss (s)", "Sent per machine (MB)"], rows
    )


def provenance() -> str:
    """Return a table of all results, with the date and commit of their measurement and their verdict."""
    rows = []
    for path in sorted(RESULTS.glob("*.json")):
        result = load(path.stem)
        commit = result["machine"].get("commit")
        verdict = ("met" if result["met"] else "missed") if result["targets"] else "none"
        rows.append([f"`{path.stem}`", result["machine"]["date"], f"`{commit}`" if commit else "not recorded", verdict])
    return markdown_table(["result", "date", "commit", "targets"], rows)


def fault_summary() -> str:
    """Return a table of the injected faults and their consequences."""
    chaos, schedules, soak, fuzz = map(load, ("chaos_deaths", "schedules", "soak", "fuzz"))
    keys = ("faults_total", "rounds", "contributions_lost", "contributions_doubled")
    faults, rounds, lost, duplicated = (sum(each[key] for each in chaos["runs"]) for key in keys)
    deaths = sum(sum(each["deaths"].values()) for each in chaos["runs"])
    _, run, many, broken, violations, committed = schedules["table"]["rows"][-1]
    inputs, _, _, crashes, hangs, *_ = fuzz["table"]["rows"][0]
    departures = sum(soak["departures"].values())
    rows = [
        (
            chaos,
            f"real processes: {deaths} deaths of servers and workers ({faults} faults) in {rounds:,} rounds",
            f"{lost} contributions; {duplicated} were counted twice",
        ),
        (
            schedules,
            f"{int(run):,} random schedules, {int(many):,} of them with at least three faults: {int(broken):,} faults "
            f"in {int(committed):,} rounds",
            f"invariant violations in {violations} schedules",
        ),
        (
            soak,
            f"{soak['seconds'] / 60:.0f} minutes in which workers left and rejoined {departures:,} times: "
            f"{soak['rounds']:,} rounds",
            f"{len(soak['errors'])} errors; the server's memory: {soak['memory_growth']:+.1%} at most",
        ),
        (fuzz, f"{inputs} corrupted message sequences", f"{crashes} crashes, {hangs} hangs"),
    ]
    lines = [
        f"| {what} | {outcome} | {result['machine']['date']}, `{result['machine'].get('commit', '–')}` |"
        for result, what, outcome in rows
    ]
    return "\n".join(["| injected faults | losses | date, commit |", "|---|---|---|", *lines])


def result_table(name: str) -> str:
    """Return a result's table and verdict as Markdown.

    Args:
        name: NAME for the main table of a result, or NAME.TABLE for an additional one.
    """
    generators = {
        "provenance": provenance,
        "tried": fault_summary,
        "speedup_sentence": speedup_sentence,
        "speedup_by_fleet": speedup_by_fleet,
        "speedup_by_bandwidth": speedup_by_bandwidth,
        "outer_step_gain": outer_step_gain,
        "systems": systems,
    }
    if name in generators:
        return generators[name]()
    name, _, table_name = name.partition(".")
    result = load(name)
    chosen = result["tables"][table_name] if table_name else result["table"]
    table = markdown_table(chosen["headings"], chosen["rows"])
    if table_name or not result["targets"]:
        return table
    return f"{table}\n\n{'The target is met.' if result['met'] else '**The target is missed.**'}"


def with_tables(text: str) -> str:
    """Return a page's text with all generated tables replaced."""

    def block(match: re.Match[str]) -> str:
        return f"<!-- table: {match[1]} -->\n\n{result_table(match[1])}\n\n<!-- end of table -->"

    return re.sub(r"<!-- table: ([^>]+) -->.*?<!-- end of table -->", block, text, flags=re.DOTALL)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true", help="compare instead of writing")
    parser.add_argument("name", nargs="?", help="print the table of this result")
    args = parser.parse_args()
    if args.name:
        print(result_table(args.name))
        return 0
    check, stale = args.check, []
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        new = with_tables(text)
        if new != text and check:
            stale.append(page.name)
        elif new != text:
            page.write_text(new, encoding="utf-8")
    if stale:
        print(f"figures are out of date in {', '.join(stale)}: run python benchmarks/figures.py", file=sys.stderr)
    return 1 if stale else 0


if __name__ == "__main__":
    sys.exit(main())
