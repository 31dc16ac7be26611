"""The functions through which scripts read and write their weights. Their native code hides the files."""

from __future__ import annotations

from loscar._hooks.declarations import Patch

TORCH_SAVE = Patch("torch:save", "Ends the run before a save, and records it.")
MODEL_WRITERS = TORCH_SAVE, Patch("safetensors.torch:serialize_file", "Does the same.")
"""The second argument of each is the file."""

LOAD_FILE = Patch("safetensors.torch:load_file", "Records an input that no audit event shows.")
