"""The documentation against the code: generated pages, links, commands, figures and the complete example."""

from __future__ import annotations

import importlib.util
import re
import shlex
import textwrap
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

from loscar_cli import options
from loscar_cli.link_spec import parse_links
from loscar_cli.main import build_parser
from loscar_core.errors import ConfigError
from tests.harness.doc_pages import FENCE, PAGES, ROOT, fences, shown_commands
from tests.harness.processes.commands import Processes


def load(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT))


# --- generated text -----------------------------------------------------------------------------------------


def test_generated_reference_is_up_to_date() -> None:
    generator = load(ROOT / "docs" / "generate_cli.py")
    assert generator.outdated_pages(generator.generate_pages()) == [], "run python docs/generate_cli.py"


def test_readme_map_names_definitions_in_the_linked_files() -> None:
    entries = re.findall(r"`(\w+)` in \[`(.+?)`\]", (ROOT / "README.md").read_text(encoding="utf-8"))
    assert len(entries) >= 4
    for name, file in entries:
        assert re.search(rf"(def|class|message) {name}\b", (ROOT / file).read_text(encoding="utf-8")), (
            f"{name} in {file}"
        )


@pytest.mark.parametrize("page", ["docs/development/architecture.md", "proto/SPEC.md"])
def test_quoted_code_matches_the_file_linked_before_it(page: str) -> None:
    path = ROOT / page
    text = path.read_text(encoding="utf-8")
    quoted = [(match.start(), match[2]) for match in FENCE.finditer(text) if match[1] == "python"]
    assert quoted
    for at, body in quoted:
        *_, link = re.findall(r"\]\((\.\./[^)#]+\.py)\)", text[:at])
        source = (path.parent / link).read_text(encoding="utf-8")
        assert any(textwrap.indent(body, " " * depth) in source for depth in (0, 4, 8)), f"not in {link}:\n{body}"


# --- wording ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("page", ["README.md", "docs/quickstart.md", "docs/tutorial-lora.md"])
def test_introductory_page_trains_only_with_launch_and_join(page: str) -> None:
    used = {words[1] for words in commands(ROOT / page) if words[:1] == ["loscar"]}
    assert used - {"doctor"} == {"launch", "join"}


def test_readme_links_every_page() -> None:
    """The pages of the commands have an index of their own."""
    indexes = ROOT / "README.md", ROOT / "docs/reference/cli/index.md"
    linked = {page.parent / link.partition("#")[0] for page in indexes for link in links(page)}
    assert set(ROOT.glob("docs/**/*.md")) - linked == set()


# --- links --------------------------------------------------------------------------------------------------


def anchors(page: Path) -> set[str]:
    """The anchors of a page's headings, as GitHub makes them."""
    found: set[str] = set()
    for heading in re.findall(r"^#{1,6} +(.+?) *$", FENCE.sub("", page.read_text(encoding="utf-8")), re.MULTILINE):
        plain = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).replace("`", "").lower()
        kept = [c for c in plain if c in " -_" or unicodedata.category(c)[0] in "LN"]
        slug = "".join(kept).replace(" ", "-")
        number = 1
        unique = slug
        while unique in found:
            unique, number = f"{slug}-{number}", number + 1
        found.add(unique)
    return found


def links(page: Path) -> list[str]:
    text = FENCE.sub("", page.read_text(encoding="utf-8"))
    text = re.sub(r"^ {4,}.*$", "", text, flags=re.MULTILINE)
    text = re.sub(r"`[^`\n]*`(?!\])", "", text)
    return re.findall(r"\[[^\]]*\]\(([^)\s]+)\)", text)


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_relative_links_resolve(page: Path) -> None:
    for link in links(page):
        if re.match(r"[a-z]+:", link):
            continue
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        assert target.exists(), f"{link} leads nowhere"
        assert target.is_relative_to(ROOT), f"{link} leads out of the repository"
        if anchor:
            assert anchor in anchors(target), f"{link}: no such heading"


def test_files_named_in_the_architecture_page_exist() -> None:
    text = (ROOT / "docs" / "development" / "architecture.md").read_text(encoding="utf-8")
    named = set(re.findall(r"`(\w+/[\w/]+\.py)`", text))
    assert len(named) > 15
    assert sorted(name for name in named if not (ROOT / name).is_file()) == []


def test_pages_and_headings_named_in_messages_and_comments_exist() -> None:
    directories = ("loscar_core", "proto", "server", "worker", "deploy", "examples", "benchmarks", "findings")
    files = [path for name in directories for path in (ROOT / name).rglob("*") if path.is_file()]
    files += [ROOT / name for name in ("Makefile", "compose.yaml", ".env.example")]
    texts = [path.read_text(encoding="utf-8", errors="ignore") for path in files if path.suffix != ".pyc"]
    named = {name for text in texts for name in re.findall(r"\b((?:docs|proto|tests)/[\w/-]+\.md)(?:#([\w-]+))?", text)}
    assert len(named) > 8
    assert sorted(page for page, _ in named if not (ROOT / page).is_file()) == []
    assert sorted((page, anchor) for page, anchor in named if anchor and anchor not in anchors(ROOT / page)) == []


def test_links_are_found() -> None:
    assert sum(len(links(page)) for page in PAGES) > 20


# --- commands -----------------------------------------------------------------------------------------------


def commands(page: Path) -> Iterator[list[str]]:
    """The words of every command that a page shows, without what is set for it and what it is piped into."""
    for line in shown_commands(page):
        words = shlex.split(line)
        while words and re.fullmatch(r"sudo|[A-Z_]+=.*", words[0]):
            words.pop(0)
        yield words[: words.index("|")] if "|" in words else words


def parse(words: list[str]) -> None:
    """Parse a `loscar` command with the real parser, and its values as the command itself would."""
    try:
        args = build_parser().parse_args(words)
    except SystemExit as status:
        if status.code:
            pytest.fail(f"loscar {shlex.join(words)} cannot be parsed")
        return
    try:
        if words[0] in ("run", "server"):
            options.read_run_config(args)
            options.read_server_limits(args)
        if words[0] == "run":
            parse_links(args.link, options.parse_int("--workers", args.workers, 1))
    except ConfigError as error:
        pytest.fail(f"loscar {shlex.join(words)}: {error}")


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_commands_are_accepted(page: Path) -> None:
    targets = " ".join(re.findall(r"^([a-z -]+):", (ROOT / "Makefile").read_text("utf-8"), re.MULTILINE)).split()
    for words in commands(page):
        if not words:  # only sets something
            continue
        program, *rest = words
        if Path(program).name == "loscar":
            parse(rest)
        elif program == "make":
            assert rest[0] in targets, f"make {rest[0]}: no such target"
            for more in rest[1:]:
                assert more.startswith(("ARGS=", "NAME=", "LOSCAR_"))
                if rest[0] == "run":
                    parse(["run", *shlex.split(more.removeprefix("ARGS="))])
        elif Path(program).name == "python":
            assert rest[0].startswith("-") or (ROOT / rest[0]).is_file() or rest[0] == "train.py", rest[0]


def test_commands_are_found() -> None:
    assert sum(1 for page in PAGES for _ in commands(page)) > 15


# --- the complete example -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_training_loop_example_runs(processes: Processes, tmp_path: Path) -> None:
    """Run the first script of the training loop guide in two processes against a real server."""
    page = ROOT / "docs" / "training-loop.md"
    example = next(body for _, body in fences(page) if body.startswith("import torch"))
    script = tmp_path / "train.py"
    script.write_text(example, encoding="utf-8")
    server = processes.server("--min-workers", "2", "--rounds", "5", "--local-steps", "5", "--linger", "0s")
    for worker in [processes.python(str(script), cwd=tmp_path, LOSCAR_JOIN=server.address) for _ in range(2)]:
        assert worker.wait(90) == 0, worker.err
        assert "the run is over" in worker.out
    assert server.wait() == 0
