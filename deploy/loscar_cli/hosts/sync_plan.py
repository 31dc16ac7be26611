"""Decides which files of the project are copied to a host, and which are deleted or moved there."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from loscar_cli.hosts.remote.workspace import FileStamp, Manifest, is_same_version

Stamps = Mapping[str, FileStamp]


class SyncPlan(NamedTuple):
    """The steps before a new job, in their order. The results of an earlier job must have been fetched.

    Attributes:
        move_aside: The paths in the way that only the host has. rsync would replace them, even a whole directory.
        delete: The outdated files. Those that are no copies have been moved aside by then.
        manifest: The manifest from then on, which stays true if the copy is interrupted.
    """

    move_aside: list[str]
    delete: list[str]
    manifest: Manifest


def plan_sync(manifest: Manifest, here: Stamps, there: Stamps, selected: set[str], *, is_new_run: bool) -> SyncPlan:
    """Plan how the host gets the `selected` paths. `here` must cover these and the manifest's originals."""
    # The script of a new run must not find a module or a checkpoint that the user has deleted here, or an old version
    # of an ignored file. Files that only the host has ever had, such as its downloads, stay.
    changed = {path for path, stamp in manifest.originals.items() if here.get(path) != stamp}
    outdated = changed - selected if is_new_run else set()
    files = {path: here[path] for path in selected if here.get(path)}
    present = {
        path: [stamp for stamp in stamps if is_same_version(stamp, there.get(path))][:1]
        for path, stamps in manifest.copies.items()
    }
    in_the_way = (outdated | selected) & there.keys()
    move_aside = [path for path in in_the_way if (not present.get(path) if there[path] else path in files)]

    originals = {path: stamp for path, stamp in manifest.originals.items() if path not in outdated} | files
    copies = {path: stamps for path, stamps in manifest.copies.items() if path not in outdated}
    for path, stamp in files.items():
        copies[path] = [stamp, *(earlier for earlier in present.get(path, ()) if earlier != stamp)]
    delete = sorted(path for path in outdated if there.get(path))
    return SyncPlan(sorted(move_aside), delete, Manifest(originals, copies))


def record_results(manifest: Manifest, here: Stamps, there: Stamps, adopted: Collection[str]) -> Manifest:
    """Return the manifest after a job, whose `adopted` results are now in the project here."""
    fetched = {path: here[path] for path in adopted if here.get(path)}
    # A file that both machines have written is no copy, but becomes outdated when the user deletes it here.
    namesakes = {path: here[path] for path, stamp in there.items() if stamp and here.get(path)}
    copies = manifest.copies | {path: [stamp] for path, stamp in fetched.items()}
    return Manifest(namesakes | manifest.originals | fetched, copies)
