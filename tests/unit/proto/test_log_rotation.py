"""Logs and time series stay below their size limits in a long run."""

from __future__ import annotations

import json
from itertools import pairwise
from pathlib import Path

from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.server.status import RunStatus
from loscar_core.system.log_rotation import MAX_FILE_BYTES, append_to_series, rotate_if_large
from loscar_proto.convert.status_json import to_json
from loscar_server.event_log import EventLog
from tests.harness.processes.event_log_reader import read_events

LIMIT = 8000


def test_series_stays_bounded_and_covers_the_whole_run(tmp_path: Path) -> None:
    path = tmp_path / "series.jsonl"
    for second in range(5000):
        append_to_series(path, json.dumps({"round": second, "time_s": second + 0.5}) + "\n", "time_s", LIMIT)
        assert path.stat().st_size <= LIMIT
    rounds = [json.loads(line)["round"] for line in path.read_text().splitlines()]
    assert rounds[0] == 0
    assert rounds[-40:] == list(range(4960, 5000))
    assert all(0 < later - earlier <= 256 for earlier, later in pairwise(rounds))


def test_run_directory_downsamples_its_metrics(tmp_path: Path) -> None:
    directory = RunDirectory(tmp_path)
    line = to_json(RunStatus(elapsed_s=0.0)).replace('"elapsed_s":0.0', '"elapsed_s":%d') + "\n"
    directory.metrics.write_text("".join(line % second for second in range(MAX_FILE_BYTES // len(line) + 1000)))
    directory.append_metrics(RunStatus(elapsed_s=1e5))
    assert MAX_FILE_BYTES // 3 < directory.metrics.stat().st_size < 0.6 * MAX_FILE_BYTES


def test_event_log_keeps_the_latest_events_in_order(tmp_path: Path) -> None:
    log = EventLog(tmp_path / "events.jsonl", max_bytes=LIMIT)
    for number in range(1000):
        log.write("notice", 1, number=number)
    log.close()
    numbers = [event["number"] for event in read_events(tmp_path / "events.jsonl")]
    assert numbers == list(range(numbers[0], 1000))
    assert LIMIT < sum(file.stat().st_size for file in tmp_path.iterdir()) < 2.1 * LIMIT


def test_writer_with_an_open_file_continues_after_a_rotation(tmp_path: Path) -> None:
    path = tmp_path / "worker.log"
    with path.open("ab", buffering=0) as file:
        file.write(b"old\n" * LIMIT)
        rotate_if_large(path, LIMIT)
        file.write(b"new\n")
    assert path.read_bytes() == b"new\n"
    assert Path(f"{path}.1").read_bytes() == b"old\n" * LIMIT
