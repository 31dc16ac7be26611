"""Chooses the seed of a run that splits a script's work, and derives from it what each script starts with."""

from __future__ import annotations

import secrets
from pathlib import Path

from loscar_cli.options import parse_int
from loscar_cli.run_dir.ownership import has_run_config
from loscar_cli.run_dir.reader import load_options
from loscar_core.protocol.config import RunConfig

NUM_GENERATOR_SEEDS = 2**32
"""NumPy and PYTHONHASHSEED accept only smaller seeds."""

DRAWN_SEEDS = range(NUM_GENERATOR_SEEDS, 2 * NUM_GENERATOR_SEEDS)
"""The range tells every machine that the user has not chosen the seed."""


def choose_seed(run_dir: Path | None, saved: RunConfig | None) -> int:
    """Return the seed of the run that has the directory or the checkpoint's configuration, or else a random one."""
    if saved is not None:
        return saved.seed
    # Before the first checkpoint, other machines may already run their scripts with the seed.
    if run_dir is not None and has_run_config(run_dir):
        return parse_int(f"the seed in {run_dir / 'config.toml'}", str(load_options(run_dir).get("seed", 0)))
    return secrets.choice(DRAWN_SEEDS)


def derive_hash_seed(seed: int) -> int:
    """Return the scripts' PYTHONHASHSEED, which must be equal on all machines because a set may order a vocabulary.

    A script cannot set this seed itself. It therefore does not follow a drawn seed, so that a script which seeds its
    own generators stays reproducible.
    """
    return 0 if seed in DRAWN_SEEDS else seed % NUM_GENERATOR_SEEDS
