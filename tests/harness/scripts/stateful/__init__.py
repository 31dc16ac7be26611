"""Generates training scripts that keep a state between their steps, and stops them at chosen steps."""

from __future__ import annotations

import random
import textwrap
from pathlib import Path

from loscar_core.backports import tomllib

_TABLES = tomllib.loads(Path(__file__).with_name("parts.toml").read_text(encoding="utf-8"))
FEATURES: dict[str, dict[str, str]] = _TABLES.pop("feature")
SHAPES: dict[str, dict[str, str]] = _TABLES.pop("shape")
CHOICES: dict[str, dict[str, str]] = _TABLES
SLOTS = "top", "setup", "step", "epoch", "stop", "end"

HEADER = """\
import collections, copy, csv, dataclasses, io, json, logging, os, random, shutil
import numpy as np, torch
from torch import nn
from tests.harness.scripts.stateful.runtime import *
"""


def choose_parts(seed: int) -> list[str]:
    """Return the names of a shape, of one part for each choice, and of about half of the features."""
    generator = random.Random(seed)
    choices = [generator.choice(list(parts)) for parts in (SHAPES, *CHOICES.values())]
    return choices + [name for name in FEATURES if generator.random() < 0.5]


def write_script(names: list[str]) -> str:
    """Return the source of a script with these parts. An open choice gets its first part."""
    shape = next(SHAPES[name] for name in (*names, *SHAPES) if name in SHAPES)
    slots = {slot: "\n".join(FEATURES[name].get(slot, "") for name in names if name in FEATURES) for slot in SLOTS}
    slots |= {choice: next(parts[n] for n in (*names, *parts) if n in parts) for choice, parts in CHOICES.items()}

    lines = []
    for line in shape["source"].splitlines():
        slot = line.strip().removeprefix("@")
        lines.append(textwrap.indent(slots[slot], line.partition("@")[0]) if slot in slots else line)
    return HEADER + "\n".join(filter(str.strip, "\n".join(lines).replace("$", shape["owner"]).splitlines())) + "\n"
