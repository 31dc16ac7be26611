"""The patches of Transformers and Lightning, and the versions with which they are tested.

Most of them are installed in an instance. Those of `lightning` also stand for its second distribution,
`pytorch_lightning`, so their owner is always given.
"""

from __future__ import annotations

import functools
import logging
import re
import sys

from loscar._hooks.declarations import Patch
from loscar._hooks.frames import is_called_from

log = logging.getLogger("loscar.worker")

# Transformers
TRAIN = Patch("transformers:Trainer.train", "Adds the callback, and finds the role before trackers open.")
TRAINING_STEP = Patch("transformers:Trainer.training_step", "Skips the micro-batches of other workers.")
COUNT_LABELS = Patch("transformers:Trainer._get_num_items_in_batch", "Loads no labels for a skipped step.")
LOG = Patch("transformers:Trainer.log", "Corrects the loss before a subclass derives numbers from it.")
EVALUATE = Patch("transformers:Trainer.evaluate", "Lets the others train on, and keeps the shuffles equal.")
IS_FIRST_PROCESS = Patch("transformers:Trainer.is_world_process_zero", "Leaves the trackers to the main worker.")
CALL_EVENT = Patch("transformers.trainer:CallbackHandler.call_event", "Holds callbacks to the worker's role.")

# Lightning
_CALL = "lightning.pytorch.trainer.call"
_CONNECTOR = "lightning.pytorch.trainer.connectors.logger_connector"

FIT = Patch("lightning:Trainer.fit", "Adds the callback, and finds the role before loggers open.")
STRATEGY_STEP = Patch("lightning.pytorch.strategies:Strategy.training_step", "Skips other workers' micro-batches.")
VALIDATE = Patch("lightning.pytorch.loops:_EvaluationLoop.run", "Skips validations, with equal shuffles.")
CALL_CALLBACKS = Patch(f"{_CALL}:_call_callback_hooks", "Omits saves and early stopping.")
CALL_MODULE = Patch(f"{_CALL}:_call_lightning_module_hook", "Detects a hook that fails, and the end of a batch's logs.")
LOG_METRICS = Patch("lightning.pytorch.loggers:Logger.log_metrics", "Logs nothing while catching up.")
DUMMY_EXPERIMENT = Patch("lightning.fabric.loggers.logger:_DummyExperiment", "Accepts any use of a muted tracker.")
CALLBACK_METRICS = Patch(f"{_CONNECTOR}:_LoggerConnector._callback_metrics", "Gives NaN for a missing metric.")
LOG_RESULT = Patch(f"{_CONNECTOR}.result:_ResultCollection.log", "Ignores the values of skipped passes.")
COLLECT_RESULTS = Patch(f"{_CONNECTOR}.result:_ResultCollection.metrics", "Omits old values and partial totals.")

TESTED_VERSIONS = {
    "transformers": ((4, 57), (5, 27)),
    "lightning": ((2, 6), (2, 6)),
    "pytorch_lightning": ((2, 6), (2, 6)),
}
"""The oldest and the newest tested release of each trainer, which `pyproject.toml` and `constraints.txt` name."""


@functools.cache
def warn_if_untested(package: str) -> None:
    """Warn once if an imported package of `TESTED_VERSIONS` is outside of its range. A script may bring any version."""
    version = sys.modules[package].__version__
    oldest, newest = TESTED_VERSIONS[package]
    if not oldest <= tuple(map(int, re.findall(r"\d+", version)[:2])) <= newest:
        log.warning(
            "LOSCAR is tested with %s %s, but this script uses %s. It relies on the trainer's internals, so compare "
            "the logs and checkpoints with those of the script alone, or install a tested version",
            package,
            " to ".join(f"{major}.{minor}" for major, minor in sorted({oldest, newest})),
            version,
        )


def is_tuning() -> bool:
    """Return whether the caller is Lightning's search for a learning rate or a batch size, which restores the model."""
    return is_called_from("lightning.pytorch.tuner.", "pytorch_lightning.tuner.")
