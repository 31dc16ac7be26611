"""Generate the result tables in the Markdown pages from the files in benchmarks/results/.

python benchmarks/figures.py            update the pages between their markers
python benchmarks/figures.py --check    exit with status 1 if a page is out of date
python benchmarks/figures.py NAME       print the table of one result
"""

from __future__ import annotations

import argparse
import json
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks._bench import RESULTS, ROOT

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


def overview() -> str:
    """Return a table of the speedups of two machines that are equal, unequal, or connected by a slow link."""
    cases = {
        ("Equal speeds", "SmolLM2-135M with LoRA"): load("headline_lora")["cases"]["lora equal"],
        ("The second at half speed", "SmolLM2-135M with LoRA"): load("headline_lora")["cases"]["lora half"],
        ("The second with 2 Mbit/s of upload", "Pythia-14M, all weights"): load("headline_thin")["cases"]["thin equal"],
    }
    rows = [
        [*labels, f"{case['speedup']:.2f}×", f"{case['speedup_to_equal_loss']:.2f}×"] for labels, case in cases.items()
    ]
    return markdown_table(["Two machines", "Script", "Throughput", "Speedup to an equal loss"], rows)


def provenance() -> str:
    """Return a table of all results, with the date and commit of their measurement."""
    rows = []
    for path in sorted(RESULTS.glob("*.json")):
        result = load(path.stem)
        machine = result["machine"]
        rows.append([f"`{path.stem}`", machine["date"], f"`{machine['commit']}`"])
    return markdown_table(["Result", "Date", "Commit"], rows)


def result_table(name: str) -> str:
    """Return a result's table as Markdown.

    Args:
        name: NAME for the main table of a result, or NAME.TABLE for an additional one.
    """
    generators = {
        "provenance": provenance,
        "overview": overview,
    }
    if name in generators:
        return generators[name]()
    name, _, table_name = name.partition(".")
    result = load(name)
    chosen = result["tables"][table_name] if table_name else result["table"]
    return markdown_table(chosen["headings"], chosen["rows"])


def with_tables(page: Path) -> str:
    """Return a page's text with all generated tables replaced."""
    text = page.read_text(encoding="utf-8")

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
