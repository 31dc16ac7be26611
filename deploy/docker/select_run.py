"""Announces the run that `make up` starts or resumes, by the rules of `loscar launch`."""

import os
import shlex
import sys

from loscar_cli.launch.run_history import Invocation, RunHistory
from loscar_core.errors import ConfigError
from loscar_proto.rpc.address import LAUNCH_DIR

RUN_SETTINGS = ("task", "density", "sync_interval", "seed", "shard", "args")

settings = {name: os.environ.get(f"LOSCAR_{name.upper()}") or False for name in RUN_SETTINGS}
try:
    command = shlex.split(os.environ["LOSCAR_COMMAND"])  # A quoted secret must stay one word to be hidden.
except ValueError:
    command = os.environ["LOSCAR_COMMAND"].split()  # The worker's shell decides whether the command is valid.
invocation = Invocation.describe(command, settings)
try:
    history = RunHistory(LAUNCH_DIR)
    selected = history.select(invocation, sys.argv[1] or None)
    history.claim(selected)
except ConfigError as error:
    sys.exit(f"loscar: {error}\n  {error.hint}".replace("--run-name", "LOSCAR_RUN_NAME"))
history.record(selected.name, invocation)
if selected.note:
    print(selected.note.replace("--run-name ", "LOSCAR_RUN_NAME="))
print("Starting" if selected.is_new else "Resuming", f"{selected.name}.")
