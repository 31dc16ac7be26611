"""Generate the result tables in the Markdown pages from the files in benchmarks/results/.

python benchmarks/figures.py         update the pages between their markers
python benchmarks/figures.py NAME    print the complete table of one result, or its further table NAME.TABLE
"""

from __future__ import annotations

import argparse
import re
from pathlib import Path

from benchmarks._bench import ROOT
from benchmarks._tables import SUMMARIES, load, read_table

PAGES = ROOT / "README.md", ROOT / "docs" / "results.md", ROOT / "docs" / "papers.md"
"""The pages that show results. All other pages link to them."""

BLOCK = re.compile(r"<!-- table: (\S+) -->.*?<!-- end of table -->", re.DOTALL)


def describe_measurement(name: str) -> str:
    """Return a sentence with the version and the hardware with which a result was measured."""
    machine = load(name)["machine"]
    processor = machine.get("cpu") or f"an unrecorded {machine['architecture']} CPU"
    return f"*Version {machine['loscar']}, commit `{machine['commit']}`, on {machine['cores']} cores of {processor}.*"


def render(name: str) -> str:
    """Return a summary or a complete table as Markdown, followed by the description of its measurement."""
    rows, sources = SUMMARIES[name]() if name in SUMMARIES else read_table(name)
    headings = [heading[:1].upper() + heading[1:] for heading in rows[0]]
    lines = [headings, ["---"] * len(headings), *(row.values() for row in rows)]
    table = "\n".join("| " + " | ".join(line) + " |" for line in lines)
    return "\n\n".join([table, *map(describe_measurement, sources)])


def with_tables(page: Path) -> str:
    """Return a page's text with all generated tables replaced."""
    text = page.read_text(encoding="utf-8")
    return BLOCK.sub(lambda match: f"<!-- table: {match[1]} -->\n\n{render(match[1])}\n\n<!-- end of table -->", text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("name", nargs="?", help="print the table of this result")
    name = parser.parse_args().name
    if name:
        print(render(name))
        return
    for page in PAGES:
        page.write_text(with_tables(page), encoding="utf-8")


if __name__ == "__main__":
    main()
