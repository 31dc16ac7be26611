"""The tables that the documentation shows, as selections from the complete tables of the result files."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from benchmarks._bench import RESULTS

Row = dict[str, str]
"""The cells of a table's row, by their headings."""


class Table(NamedTuple):
    """The rows of a table, and the names of the results from which they come."""

    rows: list[Row]
    sources: tuple[str, ...]


def load(name: str) -> dict[str, Any]:
    """Return the content of a result file."""
    result: dict[str, Any] = json.loads((RESULTS / f"{name}.json").read_text(encoding="utf-8"))
    return result


def read_table(name: str) -> Table:
    """Return a complete table. `name` is RESULT for the main table of a result, or RESULT.TABLE for a further one."""
    source, _, table_name = name.partition(".")
    table = load(source)["tables"][table_name] if table_name else load(source)["table"]
    return Table([dict(zip(table["headings"], row, strict=True)) for row in table["rows"]], (source,))


def select(
    name: str, columns: Sequence[str], labels: Mapping[str, str] = {}, where: Callable[[Row], bool] = bool
) -> Table:
    """Return the given columns of the rows that satisfy `where`. `labels` replaces some of the headings."""
    rows, sources = read_table(name)
    return Table([{labels.get(key, key): row[key] for key in columns} for row in rows if where(row)], sources)


def overview() -> Table:
    """Return the README's speedups of two machines that are equal, unequal, or connected by a slow link."""
    cases = load("headline_lora")["cases"] | load("headline_thin")["cases"]
    labels = {
        "lora equal": ("Equal speeds", "SmolLM2-135M with LoRA"),
        "lora half": ("The second at half speed", "SmolLM2-135M with LoRA"),
        "thin equal": ("The second with 2 Mbit/s of upload", "Pythia-14M, all weights"),
    }
    rows = [
        {
            "Two machines": machines,
            "Script": script,
            "Throughput": f"{cases[key]['speedup']:.2f}×",
            "Speedup to an equal loss": f"{cases[key]['speedup_to_equal_loss']:.2f}×",
        }
        for key, (machines, script) in labels.items()
    ]
    return Table(rows, sources=())  # The README links to the page that describes both measurements.


def headline(name: str) -> Table:
    """Return the speedups of a `headline` result, with the CPU time that shows the host's speed during each run."""
    rows, sources = select(name, ("Setup", "Time (s)", "Throughput", "To an equal loss", "Validation loss"))
    host_speeds = select(f"{name}.time", ["CPU time per micro-batch (s)"]).rows
    return Table([row | speed for row, speed in zip(rows, host_speeds, strict=True)], sources)


def accuracy_by_partition() -> Table:
    """Return the accuracies of `drift` with one column for each way to divide the data."""
    complete = read_table("drift")
    rows: dict[tuple[str, str], Row] = {}
    for case in complete.rows:
        row = rows.setdefault((case["Task"], case["Fleet"]), {"Task": case["Task"], "Machines": case["Fleet"]})
        row[case["Data"]] = case["Default"].split()[0]
        if case["Data"] == "By label":
            row["By label, weights by speed"] = case["Weights by speed"].split()[0]
    return Table(list(rows.values()), complete.sources)


def paper_figures() -> Table:
    """Return the last loss or accuracy of each setting in which the paper's figures show both overlapped merges."""
    figures = {"main": "1a, 3, 4", "merge": "5 to 7", "budget": "9", "delay": "10", "stress": "11"}
    rows = {
        row["setting"]: {"Figures": numbers} | row
        for name, numbers in figures.items()
        for row in read_table(f"paper.{name}").rows
        if "(" in row["overwriting"] and "(" in row["corrected"] and "gradient" not in row["measured"]
    }
    return Table(list(rows.values()), ("paper",))


def largest_deviations() -> Table:
    """Return how far the workers' variance is from its formula, at most, for each selection and density."""
    deviations: dict[tuple[str, str], list[float]] = {}
    complete = read_table("claim_disagreement")
    for row in complete.rows:
        deviations.setdefault((row["selection"], row["density"]), []).append(abs(float(row["off"].rstrip("%"))))
    rows = [
        {"Selection": selection, "Density": density, "Largest deviation": f"{max(values):.1f}%"}
        for (selection, density), values in deviations.items()
    ]
    return Table(rows, complete.sources)


CHAOS_COLUMNS = "faults", "servers died", "workers died", "contributions included", "lost in restarts"

SUMMARIES: dict[str, Callable[[], Table]] = {
    "overview": overview,
    "headline_lora:summary": lambda: headline("headline_lora"),
    "headline_thin:summary": lambda: headline("headline_thin"),
    "efficiency:summary": lambda: select("efficiency", ("Speeds", "Fastest pass", "Time (s)", "Efficiency", "Speedup")),
    "never_slower:summary": lambda: select(
        "never_slower",
        ("Script", "Joining machines", "Alone (s)", "Fleet (s)", "Final loss"),
        {"Fleet (s)": "Together (s)"},
    ),
    "thin_link:summary": lambda: select(
        "thin_link",
        ("Fleet", "Speedup to an equal loss"),
        {"Fleet": "Setup"},
        where=lambda row: "Geometric mean" in row["Script"],
    ),
    "rare_averages:summary": lambda: select(
        "rare_averages",
        ("Machines", "Steps for each average", "LOSCAR", "DiLoCo", "SparseLoCo", "Upload in use"),
        where=lambda row: row["Script"] == "Geometric mean",
    ),
    "estimated_speedup:summary": lambda: select(
        "estimated_speedup",
        ("Runs", "Cases", "Median error", "All errors", "Median error of the throughput"),
        where=lambda row: row["Scripts"] == "Held out",
    ),
    "drift:summary": accuracy_by_partition,
    "one_machine:summary": lambda: select("one_machine", ("Script", "Alone (s)", "With `launch` (s)", "Extra time")),
    "large_model:summary": lambda: select(
        "large_model",
        ("phase", "a worker, models", "the server"),
        {"phase": "Phase", "a worker, models": "Worker", "the server": "Server"},
    ),
    "chaos:summary": lambda: select(
        "chaos", (*CHAOS_COLUMNS, "lost otherwise", "counted twice", "accuracy", "without faults")
    ),
    "paper:summary": paper_figures,
    "claim_overlap:summary": lambda: select("claim_overlap", ("task", "overlapped, s", "blocking, s", "ratio")),
    "claim_disagreement:summary": largest_deviations,
    "claim_valley:summary": lambda: select(
        "claim_valley", ("Method", "Training error, %", "Test error, %", "Test loss")
    ),
}
"""The tables that are not a complete table of one result, by the names in the pages' markers."""
