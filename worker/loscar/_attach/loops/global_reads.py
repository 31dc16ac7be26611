"""Lets a site's plain loop read the global model between two steps, unless the sites' data are known to be alike.

With different data, a local model leans toward its site's, and so would everything that the script derives from it:
validation scores, checkpoints, a best model and moving averages. The first read after a step therefore swaps the global
model in, and the next training pass swaps it out. The training thread owns these objects.
"""

from __future__ import annotations

from itertools import islice

from torch import nn

from loscar._hooks.frames import is_called_from, iter_callers
from loscar._hooks.modules import set_observing
from loscar._sync.group import Group

PURE_READS = frozenset({"state_dict", "__getstate__", "eval"})
NON_READS = frozenset({"named_children", "load_state_dict", "reset_running_stats"})

OWN_READERS = "loscar._sync.", "loscar._attach.attach", "loscar._attach.process.", "torch.optim.optimizer"
"""The modules that use the model without the script. The last one calls the observers of a step."""

MAX_ZERO_GRAD_DEPTH = 10


class GlobalReads:
    """Finds where a script reads its model between two steps. Ranks would have to agree, so they get no loans."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._is_resting = False  # From a step until the next training pass.
        self._has_seen_pass = False  # Since the latest counted step.
        self._sees_passes = False
        self._trains_in_eval_mode = True

    def after_step(self) -> None:
        if self._group.acts_alone and self._group.tell(lambda leader: leader.lender.is_needed):
            self._is_resting = True
            set_observing(self._on_call, observing=True)

    def before_step(self, *, is_counted: bool) -> None:
        """Restore the local model. Without a visible forward pass, that would always be too late, so loans pause."""
        self._end_loan()
        if is_counted:
            self._sees_passes = self._has_seen_pass
            self._trains_in_eval_mode |= not self._has_seen_pass
            self._has_seen_pass = False

    def stop_resting(self) -> None:
        """Begin no loan until the next step."""
        self._is_resting = False
        set_observing(self._on_call, observing=False)

    def _on_call(self, module: nn.Module, _: object) -> None:
        """End the loan before a forward pass with gradients, unless it is an evaluation that lacks `no_grad`."""
        if module.training or self._trains_in_eval_mode:
            self._trains_in_eval_mode = not module.training
            self._has_seen_pass = True
            self._end_loan()

    def on_use(self, method: str) -> None:
        """Begin a loan before the script calls this method of a module, or "" for a direct use of parameters."""
        if not (self._is_resting and self._sees_passes) or method in NON_READS:
            return
        can_lend = self._group.tell(lambda leader: leader.lender.can_lend(is_pure_read=method in PURE_READS))
        if can_lend and not (_is_clearing_gradients() or is_called_from(*OWN_READERS)):
            self._group.tell(lambda leader: leader.lender.lend(is_evaluation=method == "eval"))

    def _end_loan(self) -> None:
        self.stop_resting()
        self._group.tell(lambda leader: leader.synchronizer.loan.end())


def _is_clearing_gradients() -> bool:
    frames = islice(iter_callers(), MAX_ZERO_GRAD_DEPTH)
    return any(frame.f_code is nn.Module.zero_grad.__code__ for frame in frames)
