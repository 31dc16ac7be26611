"""Adapts links and docstrings when the site is built.

The site does not contain the files outside docs/. If mkdocs.yml sets `repo_url`, a link to such a file points into the
repository. Otherwise the link is replaced by its text and the file's path.
"""

from __future__ import annotations

import posixpath
import re
from typing import Any

import griffe

CODE = re.compile(r"^```.*?^```$|^ {4,}[^\n]*$", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"(?<!!)\[([^\]]*)\]\((\.\./[^)\s]+)\)")


class DoctestExamples(griffe.Extension):
    """Renames the docstring section "Example" to "Examples", the only title under which doctests are shown as code."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring is not None:
            obj.docstring.value = re.sub(r"^Example:$", "Examples:", obj.docstring.value, flags=re.MULTILINE)


def on_page_markdown(markdown: str, *, page: Any, config: Any, **_: Any) -> str:
    """Rewrite the links of a page. MkDocs calls this function for each page."""
    return outward_links(markdown, posixpath.dirname(page.file.src_uri), config.repo_url)


def outward_links(markdown: str, folder: str, repository: str | None) -> str:
    """Rewrite the links that point outside docs/.

    Args:
        markdown: Text of the page.
        folder: Directory of the page relative to docs/, or "" for docs/ itself.
        repository: URL of the repository, or None if it has none.
    """

    def changed(match: re.Match[str]) -> str:
        text, link = match[1], match[2]
        path, hash_, anchor = link.partition("#")
        target = posixpath.normpath(posixpath.join("docs", folder, path))
        if target.startswith("docs/"):
            return match[0]
        if repository:
            return f"[{text}]({repository.rstrip('/')}/blob/main/{target}{hash_}{anchor})"
        return text if target in text else f"{text} (`{target}`)"

    pieces, at = [], 0
    for code in CODE.finditer(markdown):
        pieces += [LINK.sub(changed, markdown[at : code.start()]), code[0]]
        at = code.end()
    return "".join([*pieces, LINK.sub(changed, markdown[at:])])
