"""Renew docs/pictures/dashboard.png from a real run of the quickstart's script on three workers. It needs Chromium.

python docs/photograph_dashboard.py
"""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from playwright.sync_api import sync_playwright

DOCS = Path(__file__).parent
DASHBOARD = "127.0.0.1:8080"
LINKS = {"laptop": "rtt=40ms,rate=50mbit", "old-pc": "rtt=120ms,jitter=20ms,rate=10mbit"}
TRAINING_MS = 30_000

VALIDATION = """
        if i % 100 == 0:
            with torch.no_grad():
                loscar.log_validation_loss(compute_loss(validation[:200]))
"""


def read_script() -> str:
    """Return the quickstart's script, which also reports its validation loss."""
    script: str = re.findall(r"```python\n(.*?)```", (DOCS / "quickstart.md").read_text(encoding="utf-8"), re.DOTALL)[0]
    return "import loscar\n" + script.replace("optimizer.zero_grad()\n", f"optimizer.zero_grad(){VALIDATION}")


def main() -> None:
    with ExitStack() as stack:
        project = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (project / "train.py").write_text(read_script(), encoding="utf-8")

        def start(*arguments: str) -> None:
            command = [sys.executable, "-m", "loscar_cli", *arguments, "--", sys.executable, "train.py"]
            process = stack.enter_context(subprocess.Popen(command, cwd=project))
            stack.callback(process.send_signal, signal.SIGTERM)

        start("launch", "--name=desktop", "--listen=127.0.0.1:0", f"--dashboard={DASHBOARD}", "--min-workers=3")
        browser = stack.enter_context(sync_playwright()).chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1200, "height": 1230})
        while not (project / ".loscar/local-url").exists():
            page.wait_for_timeout(100)
        for name, link in LINKS.items():
            start("join", f"--name={name}", f"--link={link}")

        page.wait_for_timeout(TRAINING_MS)
        page.goto((project / ".loscar/dashboard-url").read_text(encoding="utf-8").strip())
        page.wait_for_timeout(2000)
        page.screenshot(path=DOCS / "pictures" / "dashboard.png")


if __name__ == "__main__":
    main()
