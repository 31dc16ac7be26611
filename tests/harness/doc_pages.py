"""Helpers for the documentation tests: the pages, their fenced blocks, and the commands that they show."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent.parent
PAGE_PATTERNS = (
    *("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "docs/**/*.md"),
    *("proto/SPEC.md", "examples/README.md"),
)
PAGES = sorted(page for pattern in PAGE_PATTERNS for page in ROOT.glob(pattern))
FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
PROMPT = re.compile(r"^[\w-]*\$ (.*)$", re.MULTILINE)
"""Matches a command in a console block. The prompt may name a machine, as in `desktop$`."""
PROGRAMS = (
    *("loscar", "python", "python3", "make", "pip", "docker", "docker-compose", "kubectl", "sbatch", "systemctl"),
    *("tc", "modprobe", "ip", "iptables", "install", "openssl", "export", "sudo", "mkdir", "tail", "journalctl"),
)
INDENTED = re.compile(rf"^ {{4}}((?:\S*/)?(?:{'|'.join(PROGRAMS)}) .*(?:\\\n.*)*)$", re.MULTILINE)
"""Matches commands in indented blocks. The program name distinguishes them from equations and messages."""


def fences(page: Path) -> Iterator[tuple[str, str]]:
    """Yield the language and body of each fenced block of a page."""
    for match in FENCE.finditer(page.read_text(encoding="utf-8")):
        yield match[1], match[2]


def shown_commands(page: Path) -> list[str]:
    """Return the commands of a page, one line each: those in bash and console blocks, then the indented ones.

    Trailing comments and a trailing `&` are removed.
    """
    commands = []
    for language, body in fences(page):
        if language == "console":
            commands += PROMPT.findall(join_continued_lines(body))
        elif language == "bash":
            commands += [line for line in join_continued_lines(body).splitlines() if re.match(r"\s*[^\s#]", line)]
    commands += [
        join_continued_lines(match) for match in INDENTED.findall(FENCE.sub("", page.read_text(encoding="utf-8")))
    ]
    return [re.sub(r"\s+#.*$", "", line).strip().removesuffix("&").strip() for line in commands]


def join_continued_lines(text: str) -> str:
    """Join lines that are continued with a backslash."""
    return re.sub(r" *\\\n *", " ", text)


def guide_scripts(page: str, heading: str) -> list[str]:
    """Return each console block of a guide's section as a shell script."""
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    section = text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    blocks = (body for language, body in FENCE.findall(section) if language == "console")
    return [re.sub(r"^\$ ", "", block, flags=re.MULTILINE) for block in blocks]
