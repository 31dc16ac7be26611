"""Tests of dataset downloads from a local HTTP server."""

from __future__ import annotations

import gc
import hashlib
import io
import tarfile
import threading
import zipfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from loscar_core.errors import ConfigError, DataMissingError
from loscar_lab.tasks import DataFile, download, load_task, resolve_data_dir, task_names
from loscar_lab.tasks.a9a import A9a
from loscar_lab.tasks.registry import _resolve_factory

# pooch leaves the connection of a failed download to the garbage collector.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")

BODY = bytes(range(256)) * 3000


class Site:
    """The contents and the request log of the local server.

    Attributes:
        busy: Number of further requests that get the reply "service unavailable".
        truncate: Whether replies end halfway through the body.
    """

    def __init__(self, url: str) -> None:
        self.url = url
        self.bodies: dict[str, bytes] = {}
        self.requests: list[str] = []
        self.busy = 0
        self.truncate = False

    def offer(self, path: str, body: bytes, at: str | None = None) -> DataFile:
        """Serve `body` under the name `at` (by default the file's name) and return its `DataFile` for `path`."""
        name = at or Path(path).name
        self.bodies[f"/{name}"] = body
        return DataFile(path, f"{self.url}/{name}", f"sha256:{hashlib.sha256(body).hexdigest()}")


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            state.requests.append(self.path)
            if state.busy:
                state.busy -= 1
                self.send_error(503)
            elif self.path not in state.bodies:
                self.send_error(404)
            else:
                body = state.bodies[self.path]
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body[: len(body) // 2] if state.truncate else body)

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    state = Site(f"http://127.0.0.1:{server.server_address[1]}")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(download, "MAX_DOWNLOAD_RETRIES", 0)
    gc.freeze()  # The collection below then examines only the objects of this test.
    yield state
    server.shutdown()
    thread.join()
    server.server_close()
    gc.collect()
    gc.unfreeze()


def files_in(directory: Path) -> set[str]:
    return {str(p.relative_to(directory)) for p in directory.rglob("*") if p.is_file() and p.name != ".download.lock"}


def test_several_workers_fetch_each_file_once(site: Site, tmp_path: Path) -> None:
    files = [site.offer("deep/er/file", BODY), site.offer("other", b"x")]
    with ThreadPoolExecutor(4) as workers:
        list(workers.map(lambda _: download.download_missing(files, tmp_path), range(4)))
    assert sorted(site.requests) == ["/file", "/other"]
    assert files_in(tmp_path) == {"deep/er/file", "other"}
    assert (tmp_path / "deep/er/file").read_bytes() == BODY


@pytest.mark.parametrize("kind", ["x.tar.gz", "x.zip"])
def test_archives_are_unpacked_and_removed(site: Site, tmp_path: Path, kind: str) -> None:
    buffer = io.BytesIO()
    if kind.endswith("zip"):
        with zipfile.ZipFile(buffer, "w") as zipped:
            zipped.writestr("top/deep/a", BODY)
    else:
        with tarfile.open(fileobj=buffer, mode="w:gz") as tar:
            info = tarfile.TarInfo("top/deep/a")
            info.size = len(BODY)
            tar.addfile(info, io.BytesIO(BODY))
    file = site.offer("top", buffer.getvalue(), at=kind)
    for _ in range(2):
        download.download_missing([file], tmp_path)
        assert files_in(tmp_path) == {"top/deep/a"}
    assert site.requests == [f"/{kind}"]

    # An archive that the user has provided stays, whether or not it is the right one.
    directory = tmp_path / "provided"
    directory.mkdir()
    (directory / kind).write_text("mine")
    with pytest.raises(ConfigError, match="it is not the file at"):
        download.download_missing([file], directory)
    assert (directory / kind).read_text() == "mine"
    (directory / kind).write_bytes(buffer.getvalue())
    download.download_missing([file], directory)
    assert files_in(directory) == {"top/deep/a", kind}


def test_corrupt_or_truncated_download_leaves_no_file(site: Site, tmp_path: Path) -> None:
    good = site.offer("file", BODY)
    with pytest.raises(ConfigError, match=r"/file is not the expected file: .*hash"):
        download.download_missing([DataFile("file", good.url, "md5:" + "0" * 32)], tmp_path)
    site.truncate = True
    with pytest.raises(DataMissingError, match="cannot be fetched"):
        download.download_missing([good], tmp_path)
    assert files_in(tmp_path) == set()


def test_a_busy_server_is_tried_again(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(download, "MAX_DOWNLOAD_RETRIES", 1)
    site.busy = 1
    download.download_missing([site.offer("file", BODY)], tmp_path)
    assert len(site.requests) == 2


def test_failed_download_says_where_to_put_the_file(site: Site, tmp_path: Path) -> None:
    with pytest.raises(DataMissingError, match=r"404.*; put it at .*/file\n"):
        download.download_missing([DataFile("file", f"{site.url}/absent", "")], tmp_path)
    with pytest.raises(DataMissingError, match=r"\(no connection to 127\.0\.0\.1:1\); put it at .*/file\n"):
        download.download_missing([DataFile("file", "http://127.0.0.1:1/file", "")], tmp_path)
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="cannot be written"):
        download.download_missing([site.offer("x", b"x")], tmp_path / "file")


def test_load_task_downloads_what_is_missing(
    site: Site, tmp_path: Path, tiny_data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(A9a, "files", tuple(site.offer(n, (tiny_data / n).read_bytes()) for n in ("a9a", "a9a.t")))
    directory = tmp_path / "empty"
    with pytest.raises(DataMissingError):
        load_task("a9a", directory)
    assert site.requests == []
    assert len(load_task("a9a", directory, download=True).train) == 4
    (directory / "a9a.t").unlink()
    load_task("a9a", directory, download=True)
    assert site.requests == ["/a9a", "/a9a.t", "/a9a.t"]


def test_the_hashes_are_those_of_the_complete_files(real_data: Callable[[str], Path]) -> None:
    files = {name: getattr(_resolve_factory(name), "files", ()) for name in task_names()}
    assert [name for name, task_files in files.items() if not task_files] == ["digits"]
    for task, name in (("a9a", "a9a"), ("charlm", "tinyshakespeare")):
        directory = real_data(name)
        for file in files[task]:
            assert f"sha256:{hashlib.sha256((directory / file.path).read_bytes()).hexdigest()}" == file.known_hash


def test_data_dir_prefers_the_argument_then_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("LOSCAR_DATA_DIR", raising=False)
    assert resolve_data_dir(None) == tmp_path / ".data"
    monkeypatch.setenv("LOSCAR_DATA_DIR", "from-env")
    assert resolve_data_dir(None) == tmp_path / "from-env"
    assert resolve_data_dir("/elsewhere") == Path("/elsewhere")
