"""Tests of the dashboard and the HTML report in a headless browser, against a real run.

They need the extra `loscar[browser]` and Chromium on the PATH, such as Debian's package `chromium`.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from loscar_cli.monitor.dashboard.assets import CONTENT_TYPES
from loscar_cli.run_dir.comparison import ComparedRun, write_comparison
from loscar_cli.run_dir.report import write_report
from loscar_core.protocol.timeline import Activity, encode_span
from loscar_core.server.status import MemberStatus, RunStatus
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.loadtest.report import LoadTestResult, render_page
from loscar_lab.loadtest.stage import AbandonedStage
from loscar_proto.convert.status_json import to_json
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import DEADLINE_S, Process, Processes, Server, token_flags, wait_until

playwright = pytest.importorskip("playwright.sync_api", reason="no browser driver: pip install '.[browser]'")
axe = pytest.importorskip("axe_playwright_python.sync_playwright", reason="pip install '.[browser]'")

TOKEN = "open-sesame"
RUN = ["--local-steps", "3", "--density", "0.5", "--seed", "5", *token_flags(TOKEN), "--dashboard", "127.0.0.1:0"]
WORKER = ["join", "--task", "tiny_task:Tiny", "--step-time", "2ms", *token_flags(TOKEN)]
PROGRAMS = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")
BROWSER_FLAGS = [
    *("--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
]
"""Chromium flags that allow running as root and disable background network access."""
SIZES = {"desktop": {"width": 1280, "height": 800}, "phone": {"width": 360, "height": 740}}
HEADLINE_VALUES = "#headline dd"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


@dataclass
class DashboardRun:
    """A run with two workers, and the URL of its dashboard."""

    server: Server
    url: str
    processes: Processes

    def join(self, name: str) -> Any:
        return self.processes.loscar(*WORKER, self.server.address, "--name", name, cwd=SCRIPTS)


@dataclass
class PageActivity:
    """The errors that a page logged and the URLs that it requested."""

    errors: list[str] = field(default_factory=list)
    requests: list[str] = field(default_factory=list)


def serve(processes: Processes, *flags: str) -> tuple[Server, str]:
    server = processes.server(*RUN, *flags)
    url: str = json.loads(server.out)["dashboard"]
    return server, url


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DashboardRun]:
    processes = Processes(tmp_path_factory.mktemp("watched"))
    try:
        watched = DashboardRun(*serve(processes, "--min-workers", "2"), processes)
        for name in ("w0", "w1"):
            watched.join(name)
        yield watched
    finally:
        processes.kill_all()


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    program = next(filter(None, map(shutil.which, PROGRAMS)), None)
    if program is None:
        give_up = pytest.fail if os.environ.get("REQUIRE_BROWSER") else pytest.skip
        give_up(f"no Chromium on the path: none of {', '.join(PROGRAMS)}")
    playwright.expect.set_options(timeout=DEADLINE_S * 1000)
    with playwright.sync_playwright() as driver:
        started = driver.chromium.launch(executable_path=program, args=BROWSER_FLAGS)
        try:
            yield started
        finally:
            started.close()


OpenUrl = Callable[..., Any]


@pytest.fixture
def activity() -> PageActivity:
    return PageActivity()


@pytest.fixture
def open_url(browser: Any, activity: PageActivity) -> Iterator[OpenUrl]:
    """Yield a function that opens a page in a new browser context."""
    contexts = []

    def open_page(url: str, size: str = "desktop", **options: Any) -> Any:
        context = browser.new_context(viewport=SIZES[size], **options)
        contexts.append(context)
        context.set_default_timeout(DEADLINE_S * 1000)
        page = context.new_page()
        page.on("console", lambda m: activity.errors.append(m.text) if m.type == "error" else None)
        page.on("pageerror", lambda e: activity.errors.append(str(e)))
        page.on("request", lambda r: activity.requests.append(r.url))
        page.goto(url)
        return page

    yield open_page
    for context in contexts:
        context.close()


def open_dashboard(open_url: OpenUrl, run: DashboardRun, size: str = "desktop", **options: Any) -> Any:
    """Open the run's dashboard, expand the protocol details and wait until it shows both workers."""
    page = open_url(f"{run.url}#token={TOKEN}", size, **options)
    playwright.expect(page.locator("#page")).to_be_visible()
    page.locator("#protocol").evaluate("details => details.open = true")
    for name in ("w0", "w1"):
        playwright.expect(page.locator("#loss li", has_text=name)).to_be_visible()
    playwright.expect(page.locator("#timeline canvas")).to_be_visible()
    return page


def tile(page: Any, name: str) -> str:
    text: str = page.locator(".tiles div", has=page.get_by_text(name, exact=True)).locator("dd").inner_text()
    return text


# --- Summary ---


def test_first_screen_shows_summary_and_hides_protocol_details(run: DashboardRun, open_url: OpenUrl) -> None:
    page = open_url(f"{run.url}#token={TOKEN}")
    playwright.expect(page.locator("#workers td[data-label=device]")).to_have_text(["cpu", "cpu"])
    headings = page.locator("#headline dt", has_not_text="throughput")  # It is unknown on a busy machine.
    playwright.expect(headings).to_have_text(["step", "loss", "workers"])
    playwright.expect(page.locator("#loss li")).to_have_count(2)
    for section in ("#headline", "#times", "#timeline", "#loss canvas"):
        playwright.expect(page.locator(section)).to_be_in_viewport(ratio=1)
    details = [page.get_by_text(name, exact=True).first for name in ("term", "N", "Q", "deadline")]
    assert not any(detail.is_visible() for detail in details)
    page.get_by_text("Protocol details").click()
    assert all(detail.is_visible() for detail in details)


def test_page_warns_about_lost_progress(processes: Processes, open_url: OpenUrl) -> None:
    server, url = serve(processes, "--min-workers", "2", "--recovery-timeout", "10s", "--linger", "5m")
    own_run = DashboardRun(server, url, processes)
    workers = [own_run.join(name) for name in ("w0", "w1")]
    page = open_dashboard(open_url, own_run)
    warning = page.locator("#warnings")
    assert warning.is_hidden()
    workers[1].signal_group(signal.SIGSTOP)  # The final round cannot finish before the worker is killed.
    assert processes.loscar("stop", server.address, *token_flags(TOKEN)).wait() == 0
    workers[1].signal_group(signal.SIGKILL)
    playwright.expect(warning).to_contain_text("the final model lacks progress of worker w1")
    playwright.expect(warning).to_be_in_viewport()


# --- Where the time goes ---

PAINTED_SHARE = """(canvas, name) => {
  const color = parseInt(getComputedStyle(canvas).getPropertyValue(name).slice(1), 16);
  const pixels = new DataView(canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height).data.buffer);
  const columns = new Set();
  for (let i = 0; i < pixels.byteLength / 4; i++) {
    if (pixels.getUint32(4 * i) >>> 8 === color) columns.add(i % canvas.width);
  }
  return columns.size / canvas.parentElement.querySelector(".u-over").clientWidth;
}"""


def painted_share(page: Any, color: str) -> float:
    """Return the fraction of the timeline's width in which the color of a CSS variable occurs."""
    return float(page.locator("#timeline canvas").evaluate(PAINTED_SHARE, color))


def write_large_report(run_dir: Path) -> Path:
    """Report a minute of 200 workers. The main worker waits for 5 s, and then computes while its updates travel."""
    names = ["<img src=x>", *(f"w{slot}" for slot in range(1, 200))]
    times: dict[str, Any] = {"compute_s": 4, "skip_s": 3, "overhead_s": 2, "idle_s": 1}
    lines = []
    for second in range(1, 60):
        members = tuple(
            MemberStatus(name=name, loss=1 / second, elapsed_s=second, bytes_up=2000 * second, rtt_s=i / 1000, **times)
            for i, name in enumerate(names)
        )
        timeline = encode_span(Activity.WAITING if second < 5 else Activity.COMPUTING, second - 1, second)
        timeline += encode_span(Activity.IN_FLIGHT, second - 0.5, second) + b"\xff" * 8  # An unknown activity.
        status = RunStatus(elapsed_s=second, members=members, main_worker="w7", timelines={"w7": timeline})
        lines.append(f"{to_json(status)}\n")
    (run_dir / "metrics.jsonl").write_text("".join(lines))
    (run_dir / "config.toml").touch()
    return write_report(run_dir)


def test_live_page_shows_measured_steps_updates_and_traffic(run: DashboardRun, open_url: OpenUrl) -> None:
    page = open_dashboard(open_url, run)
    wait_until(lambda: painted_share(page, "--blue") and painted_share(page, "--amber"), "steps and updates are drawn")
    playwright.expect(page.locator("#times .bar")).to_have_count(2)
    for chart, unit in (("rtt", "ms"), ("upload", "B/s"), ("download", "B/s")):
        playwright.expect(page.locator(f"#{chart} li", has_text="w0")).to_contain_text(unit)


def test_report_of_many_workers_draws_their_values(open_url: OpenUrl, activity: PageActivity, tmp_path: Path) -> None:
    page = open_url(write_large_report(tmp_path).as_uri())
    _, main, hostile, *_ = page.locator("#times [role=row]").all_inner_texts()
    assert main.split() == ["w7", "(main)", "40.0%", "30.0%", "20.0%", "10.0%"]
    assert hostile.startswith("<img src=x>")
    assert page.locator("#upload li").first.inner_text() == "w7 (main) 2 kB/s"
    assert page.locator("#rtt li").first.inner_text() == "w199 199 ms"
    assert painted_share(page, "--blue") > 0.8

    # Select the first excerpt, zoom into its first update, and zoom out again.
    page.locator("#excerpt").fill("0")
    shares = [painted_share(page, color) for color in ("--blue", "--red", "--amber")]
    assert shares == pytest.approx([0, 1, 0.5], abs=0.02)
    plot = page.locator("#timeline .u-over")
    width = plot.bounding_box()["width"]
    plot.drag_to(plot, source_position={"x": 0.15 * width, "y": 9}, target_position={"x": 0.2 * width, "y": 9})
    assert painted_share(page, "--amber") > 0.98
    plot.dblclick()
    assert painted_share(page, "--amber") < 0.52
    assert activity.errors == []


def test_losses_are_drawn_by_step_or_by_run_time(open_url: OpenUrl, activity: PageActivity, tmp_path: Path) -> None:
    steps = [1000, 2000, 3000, 1500, 2500]  # The run resumes from a checkpoint.
    statuses = [
        RunStatus(elapsed_s=second, step=step, members=(MemberStatus(name="w0", loss=second, elapsed_s=second),))
        for second, step in enumerate(steps, start=1)
    ]
    page = open_url(write_statuses(tmp_path, statuses))
    for axis, position in (("step", "at step 2,500"), ("run time", "at 0:05")):
        page.get_by_label("Losses by").select_option(axis)
        page.locator("#loss .plot").press("End")
        playwright.expect(page.locator("#loss li")).to_have_text(["w0 5", position])
    assert activity.errors == []


def test_load_test_report_begins_with_its_verdict(open_url: OpenUrl, activity: PageActivity, tmp_path: Path) -> None:
    result = LoadTestResult(LoadTestOptions(), {}, (), AbandonedStage(4, "a round took more than 15 s", ""), {})
    (tmp_path / "report.html").write_text(render_page(result), encoding="utf-8")
    page = open_url((tmp_path / "report.html").as_uri())
    assert page.locator("main").inner_text().startswith("FAILED: with 4 workers, a round took more than 15 s.")
    assert page.locator("tr.failed td[data-label=verdict]").inner_text() == "FAILED"
    assert activity.errors == []


# --- Events of a run ---


def test_page_reports_a_killed_worker(run: DashboardRun, open_url: OpenUrl, activity: PageActivity) -> None:
    """The open page shows the worker's arrival, and then its departure with the reason, without a reload."""
    page = open_dashboard(open_url, run)
    assert page.url == run.url, "the token must be removed from the URL"
    assert page.title() == "running · LOSCAR"
    assert page.locator("#phase").inner_text().startswith("running · ")
    assert tile(page, "term") == "1"
    active = int(tile(page, "workers").split()[0])
    victim = run.join("victim")
    events = page.locator("#events li")
    playwright.expect(events.filter(has_text="victim joined")).to_have_count(1)
    playwright.expect(page.locator("#workers tbody tr", has_text="victim")).to_have_count(1)
    playwright.expect(page.locator("#loss li", has_text="victim")).to_be_visible()
    wait_until(lambda: int(tile(page, "workers").split()[0]) == active + 1, "the page counts the worker")
    victim.signal_group(signal.SIGKILL)
    left = events.filter(has_text="victim left")
    playwright.expect(left).to_have_count(1)
    playwright.expect(left).to_contain_text("the connection broke, or the process died")
    playwright.expect(page.locator("#workers tbody tr", has_text="victim")).to_have_count(0)
    playwright.expect(page.locator("#loss li", has_text="victim")).to_contain_text("(left)")
    playwright.expect(page.locator("#announce")).to_contain_text("victim left")
    assert int(tile(page, "workers").split()[0]) == active
    before = int(tile(page, "round").replace(",", ""))
    wait_until(lambda: int(tile(page, "round").replace(",", "")) > before, "the page shows a later round")
    assert activity.errors == []
    assert {url.partition("?")[0] for url in activity.requests} == {
        run.url + name for name in ("", "state.json", *CONTENT_TYPES.keys() - {"page.html"})
    }, "the page must load only its own resources, with no token in their URLs"


def test_page_reports_a_lost_server_and_reconnects(processes: Processes, open_url: OpenUrl) -> None:
    server, url = serve(processes, "--min-workers", "2")
    page = open_url(f"{url}#token={TOKEN}")
    playwright.expect(page.locator("#no-workers")).to_be_visible()
    playwright.expect(page.locator("#connection")).to_have_text("live, every second")
    assert page.locator("#phase").inner_text() == "waiting"
    server.signal(signal.SIGKILL)
    playwright.expect(page.locator("#connection")).to_contain_text("No response from the server. Showing data from")
    playwright.expect(page.locator("#announce")).to_contain_text("No response from the server")
    again = processes.server(*RUN, "--min-workers", "3", "--dashboard", url.split("/")[2])
    playwright.expect(page.locator("#connection")).to_have_text("live, every second")
    playwright.expect(page.locator("#run-id")).to_contain_text(again.run_id[:8])
    playwright.expect(page.locator("#headline")).to_contain_text("none; training starts with 3")


def test_page_shows_the_summary_after_the_run(processes: Processes, open_url: OpenUrl) -> None:
    server, url = serve(processes, "--min-workers", "1", "--duration", "5s")
    page = open_url(f"{url}#token={TOKEN}", "phone")
    worker = DashboardRun(server, url, processes).join("w0")
    playwright.expect(page.locator("#gain")).to_contain_text("Finished in ")
    assert float(tile(page, "loss")) > 0
    assert TOKEN not in page.content()

    # The page keeps the worker's times after the worker has left.
    assert worker.wait() == 0
    for _ in range(3):  # The dashboard samples the status as often as the page polls.
        page.wait_for_event("requestfinished")
    playwright.expect(page.locator("#times .bar")).to_be_visible()
    playwright.expect(page.locator("#workers td[data-label=state]")).to_have_text("finished")
    assert page.locator("#no-workers").is_hidden()
    server.signal(signal.SIGTERM)
    playwright.expect(page.locator("#connection")).to_contain_text("The run has finished and its server has stopped.")


# --- States of a run ---

SCRIPT = """
import os, signal, time, torch
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(300):
    has_event = lambda: any(map(os.path.exists, ("end", "nan", "error", "kill")))
    time.sleep(0 if has_event() else 0.1)
    while step == 150 and not has_event():
        time.sleep(0.1)
    inputs = torch.randn(16, 8)
    if os.path.exists("nan") and step >= 280:
        inputs *= float("nan")
    if os.path.exists("error"):
        raise ValueError("the script has a bug")
    if os.path.exists("kill"):
        os.kill(os.getpid(), signal.SIGKILL)
    (model(inputs) - 1).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
"""

HIDE_TAB = """() => {
  Object.defineProperty(document, "hidden", { value: true });
  document.dispatchEvent(new Event("visibilitychange"));
}"""


def launch_script(processes: Processes, directory: Path, dashboard: str = "127.0.0.1:0") -> tuple[Process, str]:
    """Launch `SCRIPT`, which files in its directory steer, and return the process and the dashboard's link."""
    if not (directory / "train.py").exists():
        (directory / "train.py").write_text(SCRIPT)
    options = "--listen", "127.0.0.1:0", "--dashboard", dashboard, "--name", "desktop"
    launch = processes.loscar("launch", *options, "--", sys.executable, "train.py", cwd=directory)
    launch.wait_for_output("Dashboard:")
    return launch, (directory / ".loscar/dashboard-url").read_text(encoding="utf-8").strip()


@pytest.mark.parametrize(
    ("event", "exit_status", "heading"),
    [
        ("end", 0, "finished"),
        ("pause", 130, "paused"),
        ("error", 1, "failed: worker desktop: ValueError: the script has a bug"),
        ("kill", 137, "interrupted: worker desktop has crashed"),
        pytest.param("nan", 13, "diverged: worker desktop: .* nan", marks=pytest.mark.ci),
    ],
)
def test_hidden_dashboard_and_report_say_how_the_run_has_stopped(
    event: str,
    exit_status: int,
    heading: str,
    processes: Processes,
    open_url: OpenUrl,
    activity: PageActivity,
    tmp_path: Path,
) -> None:
    launch, link = launch_script(processes, tmp_path)
    dashboard = open_url(link)
    playwright.expect(dashboard.locator("#loss li", has_text="desktop")).to_be_visible()
    playwright.expect(dashboard.locator("#phase")).to_have_text(re.compile("^running"))
    losses = dashboard.locator("#headline div:has(dt:text-is('loss')) dd, #workers td[data-label=loss]")
    playwright.expect(losses.first).not_to_have_text("–")  # The run's loss can follow a worker's by one heartbeat.
    assert len(set(losses.all_inner_texts())) == 1

    dashboard.evaluate(HIDE_TAB)
    if event == "pause":
        launch.signal_group(signal.SIGINT)
    else:
        (tmp_path / event).touch()
    assert launch.wait() == exit_status, launch.err
    playwright.expect(dashboard.locator("#connection")).to_contain_text("server has stopped")

    is_failure = event not in ("end", "pause")
    for page in (dashboard, open_url((tmp_path / ".loscar/run-1/report.html").as_uri())):
        assert re.match(heading, page.locator("#phase").inner_text())
        assert page.title().startswith(heading.partition(":")[0])
        assert page.locator("#phase.bad").count() == is_failure
        assert page.locator("#progress:not(.bad)").is_visible() != is_failure
        assert "time left" not in page.locator("#headline").inner_text()
        assert ("Finished in" in page.locator("main").inner_text()) == (event == "end")
        assert page.locator("#times .bar").is_visible()
        assert page.locator("#workers tbody th").all_inner_texts() == ["desktop (main)"]
    assert activity.errors == []


def test_open_page_keeps_its_events_when_the_run_continues(
    processes: Processes, open_url: OpenUrl, tmp_path: Path
) -> None:
    launch, link = launch_script(processes, tmp_path)
    page = open_url(link, reduced_motion="reduce")
    playwright.expect(page.locator("#loss li", has_text="desktop")).to_be_visible()
    report = open_url(write_report(tmp_path / ".loscar/run-1").as_uri())
    assert report.locator("#phase").inner_text().startswith("unfinished: the run was going on")

    launch.signal_group(signal.SIGINT)
    launch.wait()
    playwright.expect(page.locator("#phase")).to_contain_text("paused")
    launch_script(processes, tmp_path, link.split("/")[2])
    playwright.expect(page.locator("#phase")).to_contain_text("running")
    playwright.expect(page.locator("#events li", has_text="desktop joined")).to_have_count(2)
    assert page.locator("#events li", has_text="the run is paused").count() == 1


def test_zoomed_chart_returns_to_the_latest_data(processes: Processes, open_url: OpenUrl, tmp_path: Path) -> None:
    launch, link = launch_script(processes, tmp_path)
    page = open_url(link)
    plot = page.locator("#loss .u-over")
    plot.drag_to(plot, source_position={"x": 20, "y": 9}, target_position={"x": 90, "y": 9})
    (tmp_path / "end").touch()
    assert launch.wait() == 0
    playwright.expect(page.locator("#connection")).to_contain_text("server has stopped")
    plot.dblclick()
    page.locator("#loss .plot").press("End")
    playwright.expect(page.locator("#loss li").last).to_have_text(re.compile(r"at step [23]\d\d"))


# --- Charts ---


def write_statuses(run_dir: Path, statuses: list[RunStatus]) -> str:
    """Write the report of a run with these statuses, and return its URL."""
    (run_dir / "metrics.jsonl").write_text("".join(f"{to_json(status)}\n" for status in statuses))
    (run_dir / "config.toml").touch()
    return write_report(run_dir).as_uri()


DRAW_LOSSES = """async pairs => {
  const container = document.body.appendChild(document.createElement("div"));
  const axis = { name: "step", format: charts.formatNumber, allowsLog: true };
  for (const pair of pairs) {
    const series = [{ name: "w", points: pair.map((y, x) => [x, y]) }];
    charts.lines(container, { title: "", x: axis, y: axis, series });
    await null; // uPlot draws in a microtask.
  }
}"""


@pytest.mark.ci
def test_chart_draws_every_loss(open_url: OpenUrl, activity: PageActivity, tmp_path: Path) -> None:
    members = [MemberStatus(name="w0", loss=loss, elapsed_s=i + 1) for i, loss in enumerate((2.3, 0.11))]
    statuses = [RunStatus(elapsed_s=i, step=i, members=(member,)) for i, member in enumerate(members)]
    page = open_url(write_statuses(tmp_path, statuses))
    extremes = [0.0, -1.0, 1e-45, 1e-20, 3e38, -3e38, 1 + 1e-15]
    values = [factor * 10.0**power for power in range(-24, 24, 3) for factor in (1.0, 1.1, 9.99)] + extremes
    pairs = [(first, value) for value in values for first in (1.0, 30 * value, value)]
    page.evaluate(DRAW_LOSSES, pairs)
    assert activity.errors == []


COUNT_PAINTED_PIXELS = """(canvas, [from, to]) => {
  const color = parseInt(getComputedStyle(canvas).getPropertyValue("--c1").slice(1), 16);
  const { offsetLeft, clientWidth } = canvas.parentElement.querySelector(".u-over");
  const area = [offsetLeft + from * clientWidth, 0, (to - from) * clientWidth, canvas.height];
  const pixels = new DataView(canvas.getContext("2d").getImageData(...area).data.buffer);
  return Array.from({ length: pixels.byteLength / 4 }).filter((_, i) => pixels.getUint32(4 * i) >>> 8 === color).length;
}"""


def test_charts_have_no_values_of_an_absent_worker(open_url: OpenUrl, tmp_path: Path) -> None:
    statuses = []
    for second in range(1, 61):
        first = MemberStatus(name="a", loss=2.0, elapsed_s=second, rtt_s=0.1, bytes_up=1000 * second)
        second_worker = replace(first, name="b", loss=1.0, rtt_s=0.2, bytes_up=3000 * second)
        members = (first,) if 18 < second < 42 else (first, second_worker)
        statuses.append(RunStatus(elapsed_s=second, step=second, members=members))
    page = open_url(write_statuses(tmp_path, statuses))
    for chart in ("loss", "rtt", "upload"):
        canvas = page.locator(f"#{chart} canvas")
        assert canvas.evaluate(COUNT_PAINTED_PIXELS, [0.1, 0.2]) > 0
        assert canvas.evaluate(COUNT_PAINTED_PIXELS, [0.35, 0.6]) == 0
        plot = page.locator(f"#{chart} .u-over")
        for fraction in (0.35, 0.6):
            plot.hover(position={"x": fraction * plot.bounding_box()["width"], "y": 9})
            playwright.expect(page.locator(f"#{chart} li").nth(1)).to_have_text("b –")


def test_comparison_draws_all_runs_and_shows_their_arguments_as_text(
    open_url: OpenUrl, activity: PageActivity, tmp_path: Path
) -> None:
    runs = []
    for number, note in enumerate(("plain", "</script><b>bold</b>"), start=1):
        (run_dir := tmp_path / str(number)).mkdir()
        steps = 0, 10, 20, 10, 20, 30  # The run was restarted.
        statuses = [RunStatus(elapsed_s=s, duration_s=s, step=n, loss=number / (1 + n)) for s, n in enumerate(steps)]
        (run_dir / "metrics.jsonl").write_text("".join(f"{to_json(status)}\n" for status in statuses))
        runs.append(ComparedRun(f"run-{number}", run_dir, ["train.py", "--epochs", "3", "--note", note]))
    page = open_url(write_comparison(runs, None, tmp_path).as_uri())
    assert page.locator("#headings th").all_inner_texts()[:3] == ["run", "--note", "state"]
    assert page.locator("td[data-label='--note']").all_inner_texts() == ["plain", "</script><b>bold</b>"]
    assert page.locator(".legend").first.inner_text().split() == ["run-1", "0.0323", "run-2", "0.0645"]
    assert activity.errors == []


def test_load_test_table_fits_on_a_phone(open_url: OpenUrl, tmp_path: Path) -> None:
    result = LoadTestResult(LoadTestOptions(), {}, (), AbandonedStage(4, "too slow", ""), {})
    (tmp_path / "report.html").write_text(render_page(result).replace('"abandoned"', '"12345/23456/34567"'), "utf-8")
    page = open_url((tmp_path / "report.html").as_uri(), "phone")
    assert page.locator("td", has_text="12345").evaluate("cell => cell.scrollWidth <= cell.clientWidth")
    assert page.locator(".scroll").evaluate("box => box.scrollWidth <= box.clientWidth")


# --- Token ---


def test_the_page_asks_for_the_token(run: DashboardRun, open_url: OpenUrl) -> None:
    page = open_url(run.url)
    field_ = page.get_by_label("Join URL or token")
    playwright.expect(field_).to_be_focused()
    assert page.locator("#page").is_hidden()
    assert "train_task.py" not in page.content()
    for guess in ("guess", "5 €"):
        page.keyboard.type(guess)
        page.keyboard.press("Enter")
        playwright.expect(page.get_by_role("alert")).to_have_text("wrong token")
        playwright.expect(field_).to_be_focused()
    page.keyboard.type(TOKEN)
    page.keyboard.press("Enter")
    playwright.expect(page.locator(HEADLINE_VALUES).first).to_be_visible()
    playwright.expect(page.locator("#run-id")).to_have_text("train_task.py")
    assert page.locator("#login").is_hidden()
    page.reload()
    playwright.expect(page.locator(HEADLINE_VALUES).first).to_be_visible()
    assert page.evaluate("localStorage.length") == 0, "the token must stay in this tab"
    assert page.context.cookies() == []


# --- Accessibility ---


@pytest.mark.parametrize(("size", "scheme"), [("desktop", "light"), ("phone", "dark")])
def test_page_passes_the_accessibility_rules(run: DashboardRun, open_url: OpenUrl, size: str, scheme: str) -> None:
    """The rules are those of axe-core, including a text contrast of 4.5. All sections are expanded."""
    page = open_dashboard(open_url, run, size, color_scheme=scheme)
    page.evaluate("for (const d of document.querySelectorAll('details')) d.open = true")
    dark = page.evaluate("getComputedStyle(document.body).backgroundColor")
    assert (dark == "rgb(15, 18, 22)") == (scheme == "dark")
    results = axe.Axe().run(page)
    assert results.violations_count == 0, results.generate_report()
    passed = {rule["id"] for rule in results.response["passes"]}
    assert {"color-contrast", "html-has-lang", "document-title", "role-img-alt"} <= passed


def test_login_form_passes_the_accessibility_rules(run: DashboardRun, open_url: OpenUrl) -> None:
    page = open_url(run.url)
    playwright.expect(page.locator("#login")).to_be_visible()
    results = axe.Axe().run(page)
    assert results.violations_count == 0, results.generate_report()


def luminance(color: str) -> float:
    channels = [int(color[i : i + 2], 16) / 255 for i in (1, 3, 5)]
    r, g, b = (c / 12.92 if c <= 0.03928 else ((c + 0.055) / 1.055) ** 2.4 for c in channels)
    return 0.2126 * r + 0.7152 * g + 0.0722 * b


def contrast(one: str, other: str) -> float:
    low, high = sorted((luminance(one), luminance(other)))
    return (high + 0.05) / (low + 0.05)


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_graphics_have_enough_contrast(run: DashboardRun, open_url: OpenUrl, scheme: str) -> None:
    """Curves need a contrast ratio of 3 against their background."""
    page = open_url(run.url, color_scheme=scheme)
    named = "name => getComputedStyle(document.documentElement).getPropertyValue('--' + name).trim()"
    color = {"card": page.evaluate(named, "card")}
    for i in range(6):
        assert contrast(page.evaluate(named, f"c{i}"), color["card"]) >= 3, i


@pytest.mark.parametrize("size", SIZES)
def test_nothing_is_wider_than_the_screen(run: DashboardRun, open_url: OpenUrl, size: str) -> None:
    page = open_dashboard(open_url, run, size)
    page.evaluate("for (const d of document.querySelectorAll('details')) d.open = true")
    wide, screen = page.evaluate("[document.documentElement.scrollWidth, innerWidth]")
    assert wide <= screen == SIZES[size]["width"]
    assert page.locator("#pause").bounding_box()["height"] >= 44
    if size == "phone":
        cell = page.locator("#workers tbody td").first
        label = cell.evaluate("e => getComputedStyle(e, '::before').content")
        assert label == '"state"', "a table cell has no label"


def test_saved_report_shows_the_run_without_a_server(
    processes: Processes, open_url: OpenUrl, activity: PageActivity, tmp_path: Path
) -> None:
    flags = ["--task", "tiny_task:Tiny", "--workers", "2", "--step-time", "100ms", "--duration", "8s"]
    simulation = processes.loscar(
        "simulate", *flags, "--eval-every", "5", "--output", str(tmp_path / "run"), cwd=SCRIPTS
    )
    assert simulation.wait() == 0
    assert processes.loscar("report", str(tmp_path / "run")).wait() == 0
    url = (tmp_path / "run" / "report.html").as_uri()
    page = open_url(url, "phone")
    playwright.expect(page.locator("#connection")).to_have_text("saved report of a simulation")
    assert page.locator("#headline dt").all_inner_texts()[:3] == ["test loss", "test accuracy", "step"]
    assert [page.locator(f"#{chart} li").count() for chart in ("validation", "loss")] == [1, 2]
    assert page.locator("#workers tbody th").all_inner_texts() == ["w0", "w1"]
    assert page.locator("#events time").first.inner_text() == "0:08"
    assert page.locator("#pause").is_hidden()
    assert page.evaluate("document.documentElement.scrollWidth") <= SIZES["phone"]["width"]
    assert (activity.errors, activity.requests) == ([], [url])


def test_the_keyboard_reaches_everything(run: DashboardRun, open_url: OpenUrl) -> None:
    page = open_dashboard(open_url, run)
    playwright.expect(page.locator("canvas")).to_have_count(6)
    playwright.expect(page.locator("#shares")).to_be_visible()
    reached = []
    for _ in range(18):
        page.keyboard.press("Tab")
        focused = page.evaluate(
            """() => {
              const e = document.activeElement;
              const style = getComputedStyle(e);
              const where = e.id || e.closest("section")?.getAttribute("aria-labelledby") || "";
              return [where, e.tagName.toLowerCase(),
                      style.outlineStyle !== "none" && parseFloat(style.outlineWidth) >= 2];
            }"""
        )
        if focused[1] == "body":
            break
        assert focused[2], f"{focused[:2]}: the focus is not visible"
        reached.append(tuple(focused[:2]))
    assert reached[:15] == [
        ("pause", "button"),
        ("times", "div"),
        ("excerpt", "input"),
        ("h-timeline", "div"),
        ("loss-axis", "select"),
        *((f"h-{section}", "div") for section in ("loss", "rtt", "upload", "download", "rounds", "gain")),
        ("h-workers", "div"),
        ("", "summary"),
        ("h-links", "div"),
        ("h-links", "summary"),
    ]
    page.locator("#loss .plot").focus()
    readout = page.locator("#loss .legend")
    page.keyboard.press("Home")
    first = readout.inner_text()
    assert re.search(r"w[01].* [\d.]+\s.*at step [\d,]+", first, re.DOTALL)
    assert readout.get_attribute("aria-live") == "polite"
    page.keyboard.press("End")
    playwright.expect(readout).not_to_have_text(first, use_inner_text=True)
    page.keyboard.press("Tab")
    playwright.expect(readout).not_to_contain_text("at ")
    page.locator("#pause").focus()
    page.keyboard.press("Enter")
    playwright.expect(page.locator("#connection")).to_contain_text("paused at")
    assert page.locator("#pause").get_attribute("aria-pressed") == "true"
    page.keyboard.press("Enter")
    playwright.expect(page.locator("#connection")).to_have_text("live, every second")


def test_paused_page_does_not_update(run: DashboardRun, open_url: OpenUrl, activity: PageActivity) -> None:
    page = open_dashboard(open_url, run)
    page.locator("#pause").click()
    playwright.expect(page.locator("#connection")).to_contain_text("paused at")
    page.wait_for_load_state("networkidle")
    num_requests, round_ = len(activity.requests), tile(page, "round")
    other = open_dashboard(open_url, run)  # This takes several polls, which the paused page must not show.
    later = tile(other, "round")
    wait_until(lambda: tile(other, "round") != later, "the run advances")
    assert tile(page, "round") == round_
    assert sum("state.json" in url for url in activity.requests[:num_requests]) > 0
    page.locator("#pause").click()
    playwright.expect(page.locator(".tiles div", has_text="round").first).not_to_contain_text(f" {round_} ")
    wait_until(lambda: tile(page, "round") != round_, "the page catches up with the run")


def test_reduced_motion_disables_animations_and_slows_updates(run: DashboardRun, open_url: OpenUrl) -> None:
    page = open_dashboard(open_url, run, reduced_motion="reduce")
    playwright.expect(page.locator("#connection")).to_have_text("live, every 5 s")
    moving = "[...document.querySelectorAll('*')].filter(e => e.getAnimations().length).length"
    assert page.evaluate(moving) == 0


def test_single_live_region_announces_only_new_events(run: DashboardRun, open_url: OpenUrl) -> None:
    page = open_dashboard(open_url, run)
    live = page.locator("[aria-live=polite], [aria-live=assertive], [role=status], [role=log]")
    assert [e.get_attribute("id") for e in live.all()] == ["announce"]
    before = tile(page, "round")
    wait_until(lambda: tile(page, "round") != before, "an update")
    assert page.locator("#announce").inner_text() == "", "past events and new rounds must not be announced"
