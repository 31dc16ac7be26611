"""Finds the files of data sets, and downloads missing ones."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from loscar_core.errors import ConfigError, DataMissingError

DATA_DIR_VARIABLE = "LOSCAR_DATA_DIR"
DEFAULT_DATA_DIR = Path(".data")
MAX_DOWNLOAD_RETRIES = 2
DOWNLOAD_TIMEOUT_S = 30.0


def resolve_data_dir(data_dir: Path | str | None) -> Path:
    """The folder that holds all data sets: the argument, else $LOSCAR_DATA_DIR, else ./.data; absolute."""
    return Path(data_dir or os.environ.get(DATA_DIR_VARIABLE) or DEFAULT_DATA_DIR).expanduser().absolute()


@dataclass(frozen=True, slots=True)
class DataFile:
    """A file of a data set, or a folder that is distributed as an archive.

    Attributes:
        path: relative to the data folder. Instead of a file `x.gz` there may be the unpacked `x`.
        url: the official source: the file itself, or a .zip or .tar.gz archive with the folder in it.
        known_hash: of the file at `url`: "sha256:…" or "md5:…".
    """

    path: str
    url: str
    known_hash: str

    def find(self, data_dir: Path | None) -> Path:
        """Its path. Raises DataMissingError, which names the expected path and the source."""
        folder = resolve_data_dir(data_dir)
        found = self.find_in(folder)
        if found is None:
            raise DataMissingError(f"{folder / self.path} is missing; put it there from {self.url}")
        return found

    def find_in(self, directory: Path) -> Path | None:
        """Its path in this data folder, or None if it is missing."""
        places = (directory / self.path, directory / self.path.removesuffix(".gz"))
        return next((path for path in places if path.exists()), None)


def download_missing(files: Iterable[DataFile], data_dir: Path | None = None) -> None:
    """Download missing files. Each file or folder appears complete and checked, or not at all.

    Processes that do this at the same time take turns, so each file is downloaded once.

    Raises:
        DataMissingError: a source does not answer.
        ConfigError: a download has another hash than it should, or the data folder cannot be written.
    """
    folder = resolve_data_dir(data_dir)
    if all(file.find_in(folder) for file in files):
        return

    from filelock import FileLock

    try:
        folder.mkdir(parents=True, exist_ok=True)
        with FileLock(folder / ".download.lock"):
            for file in files:
                if not file.find_in(folder):
                    _download(file, folder)
    except OSError as error:
        raise ConfigError(f"{folder} cannot be written: {error.strerror or error}") from error


def _download(file: DataFile, folder: Path) -> None:
    import pooch
    from requests import ConnectionError, RequestException

    pooch.get_logger().setLevel("WARNING")
    is_archive = file.url.endswith((".zip", ".tar.gz"))
    name = file.url.rpartition("/")[2] if is_archive else file.path
    source = pooch.create(
        folder, "", registry={name: file.known_hash}, urls={name: file.url}, retry_if_failed=MAX_DOWNLOAD_RETRIES
    )
    downloader = pooch.HTTPDownloader(progressbar=sys.stderr.isatty(), chunk_size=1 << 18, timeout=DOWNLOAD_TIMEOUT_S)
    with tempfile.TemporaryDirectory(dir=folder) as stage:
        unpack = pooch.Unzip if name.endswith(".zip") else pooch.Untar
        try:
            source.fetch(name, unpack(extract_dir=Path(stage).name) if is_archive else None, downloader)
        except RequestException as error:
            reason = f"no connection to {urlsplit(file.url).netloc}" if isinstance(error, ConnectionError) else error
            raise DataMissingError(f"{file.url} cannot be fetched ({reason}); put it at {folder / name}") from error
        except ValueError as error:
            raise ConfigError(f"{file.url} is not the expected file: {error}") from error
        if is_archive:
            (Path(stage) / file.path).replace(folder / file.path)
            (folder / name).unlink()


def corrupt_file_error(path: Path, reason: object) -> ConfigError:
    """The error for a file with wrong contents."""
    return ConfigError(f"{path}: {reason}; remove it and fetch it again, for example with --download")


def read_bytes(path: Path) -> bytes:
    """The whole file.

    Raises:
        DataMissingError: it is not there.
        ConfigError: it cannot be read.
    """
    try:
        return path.read_bytes()
    except FileNotFoundError:
        raise DataMissingError(f"{path} is missing; put it there, or remove its folder and use --download") from None
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror or error}") from error
