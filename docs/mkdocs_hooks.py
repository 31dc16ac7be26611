"""Adds pages from outside docs/ to the site, and adapts links, formulas and docstrings when it is built.

The Markdown files are written for a repository's browser. A link to a file that the site does not contain points into
the repository if mkdocs.yml sets `repo_url`. Otherwise the link is replaced by its text and the file's path.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Any

import griffe
from latex2mathml.converter import convert
from mkdocs.structure.files import File, Files

OUTSIDE_PAGES = {
    "README.md": "index.md",
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "development/contributing.md",
    "SECURITY.md": "security.md",
    "proto/SPEC.md": "reference/protocol.md",
    "proto/loscar/v1/parameter_server.proto": "reference/service.md",
}
"""The page in the site for each file outside docs/ that has one."""

CODE_OR_LINK = re.compile(
    r"^```.*?^```$|^ {4,}[^\n]*$|\[(?P<text>[^\]]*)\]\((?P<path>[\w./-]+)(?P<anchor>#[^)\s]*)?\)",
    re.MULTILINE | re.DOTALL,
)
FORMULA = re.compile(r"^```math\n(.*?)^```$", re.MULTILINE | re.DOTALL)


class DoctestExamples(griffe.Extension):
    """Renames the docstring section "Example" to "Examples", the only title under which doctests are shown as code."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring is not None:
            obj.docstring.value = re.sub(r"^Example:$", "Examples:", obj.docstring.value, flags=re.MULTILINE)


def on_files(files: Files, *, config: Any) -> None:
    """Add the `OUTSIDE_PAGES`. MkDocs calls this function once it has listed docs/."""
    for source, page in OUTSIDE_PAGES.items():
        text = Path(config.docs_dir).parent.joinpath(source).read_text(encoding="utf-8")
        if source.endswith(".proto"):
            text = f"# gRPC service\n\nThis is the file `{source}`.\n\n```protobuf\n{text}```\n"
        files.append(File.generated(config, page, content=text))


def on_page_markdown(markdown: str, *, page: Any, config: Any, **_: Any) -> str:
    """Rewrite the links of a page, and typeset its formulas. MkDocs calls this function for each page."""
    markdown = rewrite_links(markdown, page.file.src_uri, config.repo_url)
    # Browsers render MathML themselves, so the site needs no script or font from the network.
    return FORMULA.sub(lambda match: f'<div class="formula">{convert(match[1], display="block")}</div>', markdown)


def rewrite_links(markdown: str, page: str, repository: str | None) -> str:
    """Turn the relative links between the repository's files into links that work in the site.

    Args:
        markdown: Text of the page.
        page: Path of the page in the site, such as "reference/api.md".
        repository: URL of the repository, or None if it has none.
    """
    source = next((file for file, name in OUTSIDE_PAGES.items() if name == page), f"docs/{page}")

    def rewrite(match: re.Match[str]) -> str:
        if match["path"] is None:
            return match[0]
        text, anchor = match["text"], match["anchor"] or ""
        target = posixpath.normpath(posixpath.join(posixpath.dirname(source), match["path"]))
        if target in OUTSIDE_PAGES or target.startswith("docs/"):
            in_site = OUTSIDE_PAGES.get(target, target.removeprefix("docs/"))
            return f"[{text}]({posixpath.relpath(in_site, posixpath.dirname(page))}{anchor})"
        if repository:
            return f"[{text}]({repository.rstrip('/')}/blob/main/{target}{anchor})"
        return text if target in text else f"{text} (`{target}`)"

    return CODE_OR_LINK.sub(rewrite, markdown)
