"""Lists every attribute of other code that the worker replaces, and the trainers' versions with which that is tested.

A patch is the last resort, after hooks, callbacks and settings. `tests/unit/worker/test_patch_table.py` compares this
table with the source. An attribute has one entry, whether it is replaced in its class, in subclasses or in instances.
The entries of `lightning` also stand for its second distribution, `pytorch_lightning`.
"""

from __future__ import annotations

import functools
import logging
import re
import sys
from typing import NamedTuple

log = logging.getLogger("loscar.worker")


class Patch(NamedTuple):
    """A replaced attribute.

    Attributes:
        target: The attribute, in the notation of `pkgutil.resolve_name`.
        modules: The names of the worker's modules that replace it, separated by spaces.
        reason: What the patch does that no public interface can do.
    """

    target: str
    modules: str
    reason: str


_LOADER = "torch.utils.data.dataloader:_BaseDataLoaderIter"
_JOIN = "torch.distributed.algorithms.join:Join"
_CONNECTOR = "lightning.pytorch.trainer.connectors.logger_connector"

PATCHES = (
    # Python
    Patch("builtins:SystemExit.code", "script_process", "Finds the exit status, which exit handlers do not receive."),
    Patch("sys:exit", "sitecustomize", "Creates the `SystemExit` that Python omits before version 3.12."),
    Patch("sys:excepthook", "script_process sitecustomize", "Shows refusals and Ctrl+C without a traceback."),
    Patch("importlib.machinery:ModuleSpec.loader", "sitecustomize", "Seeds and attaches after the import of torch."),
    # PyTorch and safetensors
    Patch("torch.autograd:backward", "loop_gate", "Skips or scales a backward pass."),
    Patch("torch.autograd:_engine_run_backward", "loop_observer", "Finds the loss of a loop that reports none."),
    Patch("torch.amp:GradScaler.scale", "loop_observer", "Finds the factor by which the observed loss is scaled."),
    Patch("torch.amp:GradScaler.step", "loop_gate", "Counts a step that overflows or has no gradients."),
    Patch("torch.amp:GradScaler.unscale_", "loop_gate", "Accepts a step whose passes were all skipped."),
    Patch("torch.nn.utils:clip_grad_norm_", "zero_gradients", "Repeats the last norm in a skipped step."),
    Patch("torch.distributed:destroy_process_group", "attach", "Finishes the run while all ranks can take part."),
    Patch(f"{_JOIN}.notify_join_context", "uneven_inputs", "Shows that the ranks may take unequal steps."),
    Patch(f"{_JOIN}._get_num_nonjoined_procs", "uneven_inputs", "Tells the other ranks that this one has ended."),
    Patch("torch.optim:Optimizer.__init__", "model_discovery", "Records the order and first state of optimizers."),
    Patch("torch.optim.lr_scheduler:ReduceLROnPlateau.step", "plateau_schedule", "Follows the main worker's rates."),
    Patch("types:CellType.cell_contents", "loop_gate", "Omits an optimizer's update rule, but runs its hooks."),
    Patch("torch.nn:Module._compiled_call_impl", "module_calls interception", "Observes or replays a forward pass."),
    Patch("torch.nn:Module.state_dict", "end_detector", "Ends the run before a plain loop saves its weights."),
    Patch(
        "torch.nn:Module.__getstate__", "end_detector", "Ends the run before a plain loop pickles or copies its model."
    ),
    Patch(
        "torch.nn:Module.load_state_dict", "end_detector", "Ends the run before a plain loop loads its best weights."
    ),
    Patch(
        "torch.nn:Module.eval", "end_detector", "Ends the run before a model's own `train` method reads its weights."
    ),
    Patch(
        "torch.nn.modules.batchnorm:_NormBase.reset_running_stats",
        "end_detector",
        "Ends the run before a plain loop recomputes its statistics.",
    ),
    Patch("torch.nn:Module.named_modules", "end_detector", "Ends the run before a plain loop reads its parameters."),
    Patch(
        "torch.nn:Module.named_children",
        "end_detector",
        "Ends the run before a plain loop evaluates or casts its model.",
    ),
    Patch("torch.nn:Parameter.data", "end_detector", "Ends the run before a plain loop uses a parameter directly."),
    Patch("torch.nn:Parameter.detach", "end_detector", "Does the same."),
    Patch("torch:set_grad_enabled.__init__", "end_detector", "Ends the run before a plain loop writes to parameters."),
    Patch("torch:inference_mode.__enter__", "end_detector", "Does the same."),
    Patch(f"{_LOADER}._next_index", "batch_loading", "Withholds the indices of other workers' batches."),
    Patch(f"{_LOADER}.__next__", "batch_loading site_loop", "Records each batch, or yields its stand-in."),
    Patch(
        "torch:save",
        "end_detector last_saves restart_state weight_files",
        "Ends the run before a save, and records it.",
    ),
    Patch("safetensors.torch:serialize_file", "end_detector last_saves restart_state weight_files", "Does the same."),
    Patch("safetensors.torch:load_file", "weight_files", "Records an input that no audit event shows."),
    # Transformers
    Patch("transformers:Trainer.train", "attach", "Adds the callback, and finds the role before trackers open."),
    Patch("transformers:Trainer.training_step", "trainer_loops", "Skips the micro-batches of other workers."),
    Patch("transformers:Trainer._get_num_items_in_batch", "trainer_loops", "Loads no labels for a skipped step."),
    Patch("transformers:Trainer.log", "huggingface", "Corrects the loss before a subclass derives numbers from it."),
    Patch("transformers:Trainer.evaluate", "huggingface", "Lets the others train on, and keeps the shuffles equal."),
    Patch("transformers:Trainer.is_world_process_zero", "trackers", "Leaves the trackers to the main worker."),
    Patch("transformers.trainer:CallbackHandler.call_event", "huggingface", "Holds callbacks to the worker's role."),
    # Lightning
    Patch("lightning:Trainer.fit", "attach", "Adds the callback, and finds the role before loggers open."),
    Patch("lightning.pytorch.strategies:Strategy.training_step", "trainer_loops", "Skips others' micro-batches."),
    Patch("lightning.pytorch.loops:_EvaluationLoop.run", "lightning_hooks", "Skips validations, with equal shuffles."),
    Patch("lightning.pytorch.trainer.call:_call_callback_hooks", "lightning_hooks", "Omits saves and early stopping."),
    Patch(
        "lightning.pytorch.trainer.call:_call_lightning_module_hook",
        "lightning_hooks",
        "Detects a hook that fails without a validation, and the end of a batch's logging.",
    ),
    Patch("lightning.pytorch.loggers:Logger.log_metrics", "lightning_hooks", "Logs nothing while catching up."),
    Patch("lightning.fabric.loggers.logger:_DummyExperiment", "trackers", "Accepts any use of a muted tracker."),
    Patch(f"{_CONNECTOR}:_LoggerConnector._callback_metrics", "lightning_hooks", "Gives NaN for a missing metric."),
    Patch(f"{_CONNECTOR}.result:_ResultCollection.log", "lightning_logs", "Ignores the values of skipped passes."),
    Patch(f"{_CONNECTOR}.result:_ResultCollection.metrics", "lightning_logs", "Omits old values and partial totals."),
)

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
