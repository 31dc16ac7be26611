"""Generate the result tables in the Markdown pages from the files in benchmarks/results/.

python benchmarks/figures.py            update the pages between their markers
python benchmarks/figures.py --check    exit with status 1 if a page is out of date
python benchmarks/figures.py NAME       print the table of one result
"""

from __future__ import annotations

import argparse
import json
import re
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks._bench import RESULTS, ROOT
from benchmarks._charts import FLEET_LABELS, format_speedup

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


def split_work_sentence() -> str:
    """Return the README's result: the time and the loss of three equal machines that split a script's work."""
    rows = load("split_work")["table"]["rows"]
    [(time, loss_change)] = [(row[3], row[6]) for row in rows if row[:2] == ["1, 1, 1", "3"]]
    return (
        f"In [a benchmark](docs/speedup.md#what-to-expect), **three equal machines finished an unchanged script in "
        f"{float(time):.0%} of the time** of one,\nand the test loss changed by {loss_change.replace(' ', '')}. "
        "The machines were processes on one host that trained a small GPT with gradient\naccumulation."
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


def result_table(name: str, verdict: bool = True) -> str:
    """Return a result's table as Markdown.

    Args:
        name: NAME for the main table of a result, or NAME.TABLE for an additional one.
        verdict: Whether to add a sentence that says if the benchmark met its targets.
    """
    generators = {
        "provenance": provenance,
        "split_work_sentence": split_work_sentence,
        "speedup_by_fleet": speedup_by_fleet,
        "outer_step_gain": outer_step_gain,
        "systems": systems,
    }
    if name in generators:
        return generators[name]()
    name, _, table_name = name.partition(".")
    result = load(name)
    chosen = result["tables"][table_name] if table_name else result["table"]
    table = markdown_table(chosen["headings"], chosen["rows"])
    if table_name or not verdict or not result["targets"]:
        return table
    return f"{table}\n\n{'The target is met.' if result['met'] else '**The target is missed.**'}"


def with_tables(page: Path) -> str:
    """Return a page's text with all generated tables replaced. Only the benchmarks' own pages get verdicts."""
    text = page.read_text(encoding="utf-8")
    verdict = page.parent == ROOT / "benchmarks"

    def block(match: re.Match[str]) -> str:
        return f"<!-- table: {match[1]} -->\n\n{result_table(match[1], verdict)}\n\n<!-- end of table -->"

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
        new = with_tables(page)
        if new != text and check:
            stale.append(page.name)
        elif new != text:
            page.write_text(new, encoding="utf-8")
    if stale:
        print(f"figures are out of date in {', '.join(stale)}: run python benchmarks/figures.py", file=sys.stderr)
    return 1 if stale else 0


if __name__ == "__main__":
    sys.exit(main())
