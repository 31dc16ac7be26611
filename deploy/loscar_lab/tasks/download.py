"""Locates dataset files and downloads missing ones."""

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
    """Return the absolute path of the directory that holds all datasets.

    Args:
        data_dir: The directory. None means $LOSCAR_DATA_DIR, or ./.data if that is not set.

    Example:
        >>> from loscar_lab.tasks import resolve_data_dir
        >>> resolve_data_dir("datasets").is_absolute()
        True
    """
    return Path(data_dir or os.environ.get(DATA_DIR_VARIABLE) or DEFAULT_DATA_DIR).expanduser().absolute()


@dataclass(frozen=True, slots=True)
class DataFile:
    """A downloadable dataset file, or a directory that is distributed as an archive. Tasks list these in `Task.files`.

    Attributes:
        path: The location relative to the data directory. For `x.gz`, an unpacked `x` is accepted too.
        url: The URL of the file, or of a .zip or .tar.gz archive that contains the directory.
        known_hash: The hash of the download, as "sha256:..." or "md5:...".

    Example:
        >>> from pathlib import Path
        >>> from loscar_lab.tasks import DataFile
        >>> file = DataFile("corpus.txt", "https://example.org/corpus.txt", "md5:d41d8cd98f00b204e9800998ecf8427e")
        >>> Path("corpus.txt").touch()
        >>> file.find(Path(".")).name
        'corpus.txt'
    """

    path: str
    url: str
    known_hash: str

    def find(self, data_dir: Path | None) -> Path:
        """Return the file's path under `data_dir` (None for the default). Raises DataMissingError if it is missing."""
        directory = resolve_data_dir(data_dir)
        path = self.find_in(directory)
        if path is None:
            raise DataMissingError(f"{directory / self.path} is missing; put it there from {self.url}")
        return path

    def find_in(self, directory: Path) -> Path | None:
        """Return the file's path under `directory`, or None if it is missing."""
        candidates = (directory / self.path, directory / self.path.removesuffix(".gz"))
        return next((path for path in candidates if path.exists()), None)


def download_missing(files: Iterable[DataFile], data_dir: Path | None = None) -> None:
    """Download the missing files. Each file or directory appears atomically, after its hash has been verified.

    A file lock ensures that concurrent processes download each file only once.

    Raises:
        DataMissingError: If a download fails.
        ConfigError: If a download has the wrong hash or the data directory is not writable.
    """
    directory = resolve_data_dir(data_dir)
    if all(file.find_in(directory) for file in files):
        return

    from filelock import FileLock

    try:
        directory.mkdir(parents=True, exist_ok=True)
        with FileLock(directory / ".download.lock"):
            for file in files:
                if not file.find_in(directory):  # Another process may have fetched it while this one waited.
                    _download(file, directory)
    except OSError as error:
        raise ConfigError(f"{directory} cannot be written: {error.strerror or error}") from error


def _download(file: DataFile, directory: Path) -> None:
    import pooch
    from requests import ConnectionError, RequestException

    pooch.get_logger().setLevel("WARNING")
    is_archive = file.url.endswith((".zip", ".tar.gz"))
    name = file.url.rpartition("/")[2] if is_archive else file.path
    is_provided = os.path.lexists(directory / name)  # The user has put the archive there, so it must stay as it is.
    source = pooch.create(
        directory, "", registry={name: file.known_hash}, urls={name: file.url}, retry_if_failed=MAX_DOWNLOAD_RETRIES
    )
    if is_provided and not pooch.hashes.hash_matches(directory / name, file.known_hash):
        raise corrupt_file_error(directory / name, f"it is not the file at {file.url}")
    downloader = pooch.HTTPDownloader(progressbar=sys.stderr.isatty(), chunk_size=1 << 18, timeout=DOWNLOAD_TIMEOUT_S)
    # Unpack on the same file system, so that the directory can be moved into place atomically.
    with tempfile.TemporaryDirectory(dir=directory) as staging_dir:
        unpack = pooch.Unzip if name.endswith(".zip") else pooch.Untar
        try:
            source.fetch(name, unpack(extract_dir=Path(staging_dir).name) if is_archive else None, downloader)
        except RequestException as error:
            reason = f"no connection to {urlsplit(file.url).netloc}" if isinstance(error, ConnectionError) else error
            raise DataMissingError(f"{file.url} cannot be fetched ({reason}); put it at {directory / name}") from error
        except ValueError as error:
            raise ConfigError(f"{file.url} is not the expected file: {error}") from error
        if is_archive:
            (Path(staging_dir) / file.path).replace(directory / file.path)
        if is_archive and not is_provided:
            (directory / name).unlink()


def corrupt_file_error(path: Path, reason: object) -> ConfigError:
    return ConfigError(f"{path}: {reason}; move it elsewhere and fetch it again, for example with --download")


def read_bytes(path: Path) -> bytes:
    """Return the contents of a data file.

    Raises:
        DataMissingError: If the file does not exist.
        ConfigError: If the file cannot be read.
    """
    try:
        return path.read_bytes()
    except FileNotFoundError:
        raise DataMissingError(f"{path} is missing; put it there, or rename its directory and use --download") from None
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror or error}") from error
