"""The tables of measured figures in README.md and some pages of docs/, made from benchmarks/results/.

python benchmarks/figures.py            write them into the pages, between their marks
python benchmarks/figures.py --check    say whether they are up to date (exit status 1 when not)
python benchmarks/figures.py NAME       print the table of one result
"""

from __future__ import annotations

import argparse
import json
import re
import sys
from collections.abc import Callable
from typing import Any

from benchmarks._bench import RESULTS, ROOT

README = ROOT / "README.md"
PAGES = [ROOT / "docs" / name for name in ("results.md", "reliability.md", "paper.md")]
BEGIN, END = "<!-- figures: made by benchmarks/figures.py -->", "<!-- end of figures -->"


def load(name: str) -> dict[str, Any]:
    result: dict[str, Any] = json.loads((RESULTS / f"{name}.json").read_text(encoding="utf-8"))
    return result


def row(what: str, target: str, measured: str, script: str) -> str:
    [path] = RESULTS.parent.glob(f"*/{script}.py")
    return f"| {what} | {target} | {measured} | [`{path.name}`]({path.relative_to(ROOT)}) |"


def figures() -> str:
    """The table and the line about the machine."""
    job, a9a, session, cli = map(load, ("main_job", "a9a", "session_overhead", "cli_start"))
    seeds = len(job["runs"])
    up = [b / r["wall_seconds"] for r in job["runs"] for b in r["bytes_up"]]
    rows = [
        row(
            f"main job (`loscar run`, seeds 0–{seeds - 1}): consensus test accuracy",
            f"≥ {job['targets']['accuracy_min']}",
            f"{job['accuracy_min']:.4f} at worst, {job['accuracy_mean']:.4f} on average",
            "default_run",
        ),
        row(
            "main job: share of the run in which a training thread waited for the service",
            f"≤ {job['targets']['idle_fraction_max']:.0%}",
            f"{job['idle_fraction_max']:.2%} (and {job['overhead_fraction_max']:.2%} inside `session.step()`)",
            "default_run",
        ),
        row(
            "main job: payload that a worker sends",
            "",
            f"{max(up) / 1000:.1f} kB/s at most",
            "default_run",
        ),
        row(
            f"a9a, 8 workers of unequal speed, density .25, 100 ms (seeds 0–{len(a9a['runs']) - 1}): "
            "consensus test accuracy",
            f"≥ {a9a['targets']['accuracy_min']}",
            f"{a9a['accuracy_min']:.4f} at worst",
            "a9a",
        ),
        row(
            "d = 10⁷, density .01, no link delay, default pace: share of a 50 ms step in `session.step()`",
            f"≤ {session['targets']['share']:.0%}",
            f"{session['share_max']['default']:.2%}; slowest call {session['step_call_ms_max']['default']:.1f} ms",
            "session_overhead",
        ),
        row(
            "the same with a round every two steps, as often as one can be had",
            "",
            f"{session['share_max']['back-to-back']:.2%}; "
            f"slowest call {session['step_call_ms_max']['back-to-back']:.1f} ms",
            "session_overhead",
        ),
        row(
            "`loscar --help`, median, without importing torch",
            f"< {cli['targets']['seconds_median']} s",
            f"{cli['seconds_median']:.2f} s" + (", but torch is imported" if cli["imports_torch"] else ""),
            "cli_start",
        ),
    ]
    m = session["machine"]
    where = f"{m['system']} on {m['cores']} shared {m['architecture']} cores, Python {m['python']}, torch {m['torch']}"
    head = "| what | target | measured | script |\n|---|---|---|---|\n"
    return f"{head}{chr(10).join(rows)}\n\nMeasured on {where}; no GPU.\n"


def updated(text: str) -> str:
    """README's text with the block replaced."""
    before, _, rest = text.partition(BEGIN)
    _, mark, after = rest.partition(END)
    if not mark:
        raise SystemExit(f"{README} lacks the marks {BEGIN} and {END}")
    return f"{before}{BEGIN}\n\n{figures()}\n{END}{after}"


def verdicts() -> str:
    """Which results meet their targets."""
    return grouped("target", lambda result: ("missed", "met")[result["met"]] if result["targets"] else None)


def dates() -> str:
    """When the results were measured."""
    return grouped("measured", lambda result: result.get("machine", {}).get("date"))


def headlines() -> str:
    """How much lower four machines' test loss is than one's in the same time, by the model's size and the links."""
    gains = {
        (size, link): gain
        for machines, size, link, _, gain in load("real_sizes_grid")["table"]["rows"]
        if machines == "4"
    }
    usual = "20 Mbit/s"
    measured = [("124 million", usual, "real_sizes"), ("41 million", usual, "real_sizes_41")]
    measured += [("1 million", usual, "virtual_race"), ("1 million", "2 Mbit/s", "virtual_race_thin")]
    gains |= {(size, link): f"{load(name)['gain']:.3f}" for size, link, name in measured}
    links = ["2 Mbit/s", usual, "200 Mbit/s"]
    rows = [
        f"| {size} | {' | '.join(gains.get((size, link), '') for link in links)} |"
        for size in ("1 million", "41 million", "124 million", "1,000 million")
    ]
    return "\n".join([f"| parameters | {' | '.join(links)} |", "|---|---|---|---|", *rows])


def tried() -> str:
    """What was done to runs, and what they lost."""
    chaos, schedules, soak, fuzz = map(load, ("chaos_deaths", "schedules", "soak", "fuzz"))
    keys = ("faults_total", "rounds", "contributions_lost", "contributions_doubled")
    faults, rounds, lost, twice = (sum(each[key] for each in chaos["runs"]) for key in keys)
    deaths = sum(sum(each["deaths"].values()) for each in chaos["runs"])
    _, run, many, broken, violations, committed = schedules["table"]["rows"][-1]
    inputs, _, _, crashes, hangs, *_ = fuzz["table"]["rows"][0]
    gone = sum(soak["departures"].values())
    rows = [
        (
            chaos,
            f"real processes: {deaths} deaths of servers and workers ({faults} faults) in {rounds:,} rounds",
            f"{lost} contributions; {twice} were counted twice",
        ),
        (
            schedules,
            f"{int(run):,} random schedules, {int(many):,} of them with at least three faults: {int(broken):,} faults "
            f"in {int(committed):,} rounds",
            f"something in {violations} schedules",
        ),
        (
            soak,
            f"{soak['seconds'] / 60:.0f} minutes in which workers went and came back {gone:,} times: "
            f"{soak['rounds']:,} rounds",
            f"{len(soak['errors'])} errors; the server's memory: {soak['memory_growth']:+.1%} at most",
        ),
        (fuzz, f"{inputs} damaged conversations", f"{crashes} crashes, {hangs} hangs"),
    ]
    lines = [
        f"| {what} | {found} | {result['machine']['date']}, `{result['machine'].get('commit', '–')}` |"
        for result, what, found in rows
    ]
    return "\n".join(["| what was tried | what was lost | date, commit |", "|---|---|---|", *lines])


def grouped(heading: str, key: Callable[[dict[str, Any]], str | None]) -> str:
    """A table of the results' names by something that they have in common; None leaves a result out."""
    found: dict[str, list[str]] = {}
    for path in sorted(RESULTS.glob("*.json")):
        result = load(path.stem)
        if "met" in result and (common := key(result)):
            found.setdefault(common, []).append(f"`{path.stem}`")
    rows = [f"| {common} | {', '.join(names)} |" for common, names in sorted(found.items())]
    return "\n".join([f"| {heading} | results |", "|---|---|", *rows])


def result_table(name: str) -> str:
    """A result's table and verdict in Markdown.

    Args:
        name: NAME, or NAME.TABLE for a further table of a result; after a space COLUMN=VALUE chooses rows.
    """
    made = {"headlines": headlines, "verdicts": verdicts, "dates": dates, "tried": tried}
    if name in made:
        return made[name]()
    name, _, condition = name.partition(" ")
    name, _, further = name.partition(".")
    result = load(name)
    chosen = result["tables"][further] if further else result["table"]
    headings, rows = chosen["headings"], chosen["rows"]
    if condition:
        column, _, value = condition.partition("=")
        rows = [row for row in rows if row[headings.index(column)] == value]
    lines = [headings, ["---"] * len(headings), *rows]
    table = "\n".join("| " + " | ".join(line) + " |" for line in lines)
    if further or not result["targets"]:
        return table
    return f"{table}\n\n{'The target is met.' if result['met'] else '**The target is missed.**'}"


def with_tables(text: str) -> str:
    """A page's text with every result's table replaced."""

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
    for page, renew in ((README, updated), *((page, with_tables) for page in PAGES)):
        text = page.read_text(encoding="utf-8")
        new = renew(text)
        if new != text and check:
            stale.append(page.name)
        elif new != text:
            page.write_text(new, encoding="utf-8")
    if stale:
        print(f"figures are out of date in {', '.join(stale)}: run python benchmarks/figures.py", file=sys.stderr)
    return 1 if stale else 0


if __name__ == "__main__":
    sys.exit(main())
