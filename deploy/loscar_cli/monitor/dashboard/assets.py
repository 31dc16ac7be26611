"""Reads the dashboard's static files, and embeds them in a page that works without a server."""

from __future__ import annotations

import re
from importlib import resources
from typing import Any

from loscar_cli.strict_json import dumps

CONTENT_TYPES = {
    "page.html": "text/html",
    **dict.fromkeys(("vendor/uPlot.min.css", "charts.css", "page.css"), "text/css"),
    **dict.fromkeys(("vendor/uPlot.iife.min.js", "charts.js", "page.js"), "text/javascript"),
}
"""The files that the dashboard serves."""

_STYLE_TAG = re.compile(r'<link rel="stylesheet" href="(.+?)">')
_SCRIPT_TAG = re.compile(r'<script src="(.+?)" defer></script>\n')


def read_asset(name: str) -> str:
    return resources.files(__package__).joinpath(name).read_text("utf-8")


def embed_assets(html: str, state: dict[str, Any]) -> str:
    """Return `html` with the files of this package that it links, and `state` as JSON in the element #saved-state."""
    # Workers choose their own names, and "</script>" in a name would end the element.
    data = dumps(state).replace("<", "\\u003c")
    elements = [
        f'<script id="saved-state" type="application/json">{data}</script>',
        f"<!-- The license of uPlot:\n{read_asset('vendor/uPlot.LICENSE')} -->",
        *(f"<script>\n{read_asset(name)}</script>" for name in _SCRIPT_TAG.findall(html)),
    ]
    html = _STYLE_TAG.sub(lambda tag: f"<style>\n{read_asset(tag[1])}</style>", html)
    # An inline script cannot be deferred, so it must follow the elements that it uses.
    return _SCRIPT_TAG.sub("", html).replace("</body>", "\n".join([*elements, "</body>"]))
