"""Tests of the server in runs that split a script's work."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from loscar_cli.monitor.status_text import format_summary
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError, RejectedError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import OuterStepMode, RunConfig
from loscar_core.protocol.messages import (
    Commit,
    Heartbeat,
    HeartbeatReply,
    Leave,
    LeaveReason,
    LogMessage,
    OpenRound,
    Validation,
    WorkerReport,
    WorkReport,
)
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import LogLine
from loscar_core.server.membership.member import CallerIdentity, MemberStats
from loscar_core.server.phases.training import Training
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.server.status_builder import build_status
from loscar_core.split_work.micro_batches import (
    TICKS_PER_STEP,
    DatasetProbe,
    MicroBatchAssignment,
    MicroBatchLedger,
    MicroBatchReport,
    ScriptSetting,
    StepFingerprint,
    TickRange,
)
from loscar_core.split_work.rate_decisions import RateChange, RateDecisions
from loscar_core.split_work.script_comparison import AUGMENTATION_SETTING, NO_AUGMENTATION, UNSEEN_BATCHES_SETTING
from loscar_core.split_work.sketches import sketch_values
from tests.harness.protocol.recovery_scenarios import RecoveryScenario
from tests.harness.protocol.scripted_server import RUN_ID, ScriptedServer


def start(*peers: int) -> ScriptedServer:
    return ScriptedServer(config={"steps": 100}).start(*peers)


def report(server: ScriptedServer, peer: int, **fields: Any) -> MicroBatchAssignment | None:
    """Send a heartbeat that asks for three micro-batches, and return the latest assignment, or None."""
    loop = replace(MicroBatchReport(per_step=4, compute_s=1.0, num_timed=1, is_early=True), **fields)
    server.send(peer, Heartbeat(0, 0, WorkerReport(done=not loop.wants_work), micro_batches=loop))
    return server.last(peer, MicroBatchAssignment)


def micro_batches(*numbers: int) -> tuple[TickRange, ...]:
    return tuple((number * TICKS_PER_STEP // 4, (number + 1) * TICKS_PER_STEP // 4) for number in numbers)


def log(server: ScriptedServer) -> str:
    return "\n".join(line.text for line in server.logged(LogLine))


@pytest.mark.parametrize("setting", [{"selection": SelectionKind.RANDOM}, {"outer_step": OuterStepMode.OFF}], ids=str)
def test_run_that_measures_no_gain_tells_sgd_to_give_up_its_scaled_rate(setting: dict[str, Any]) -> None:
    assignment = report(ScriptedServer(config={"steps": 100, **setting}).start(1), 1)
    assert assignment is not None
    assert assignment.rate_backoff == 1


@pytest.mark.parametrize(("config", "mean"), [({"steps": 100}, 6.0), ({}, 3.0)], ids=["split work", "own data"])
def test_unchanged_buffers_enter_the_mean_only_if_the_workers_have_their_own_data(config: Any, mean: float) -> None:
    server = ScriptedServer(config=config, buffer_size=2).start(1, 2)
    for peer in (1, 2):
        server.send(peer, server.contribution())
    server.send(1, server.contribution(6.0, bucket=1))
    server.send(2, replace(server.contribution(bucket=1), values=b""))
    assert server.machine.replica is not None
    assert server.machine.replica.buffers.tolist() == [mean, mean]


# --- workers whose loops differ -----------------------------------------------------------------------------


def sketch(*values: int) -> bytes:
    """Return the sketch of a batch with one constant tensor for each value. The value 0 stands for no tensor."""
    return b"".join(sketch_values(np.full(4, value, np.float32)) for value in values if value)


def steps(*values: int, passes: int = 4, samples: int = 32) -> tuple[StepFingerprint, ...]:
    return tuple(StepFingerprint(step, sketch(value), passes, samples) for step, value in enumerate(values))


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"steps": steps(1, 2, 3, 4, 5)}, None),
        ({"steps": steps(1, 9, 9, 4, 9)}, None),
        ({"steps": steps(0, 0, 0, 0, 0)}, None),
        ({"steps": steps(1, 3, 4, 5, 6)}, None),
        ({"steps": steps(9, 9, 9, 9, passes=8), "per_step": 8}, None),
        ({"steps": steps(9, 9, 9, 9, passes=8, samples=64), "per_step": 8}, "has 64 samples in a step instead of 32"),
        ({"total_steps": 50}, "takes 50 steps instead of 100"),
    ],
)
@pytest.mark.parametrize("is_ahead", [False, True])
def test_newer_worker_is_stopped_if_its_loop_differs(fields: dict[str, Any], error: str | None, is_ahead: bool) -> None:
    server = start(1, 2)
    report(server, 1, total_steps=100, steps=() if is_ahead else steps(1, 2, 3, 4, 5))
    report(server, 2, **fields)
    report(server, 1, total_steps=100, steps=steps(1, 2, 3, 4, 5))
    if server.error(2) is None:
        report(server, 2, **fields | {"steps": ()})
    assert server.error(1) is None
    assert error in str(server.error(2)) if error else server.error(2) is None


@pytest.mark.parametrize(
    ("num_ranks", "samples", "advice"),
    [
        (4, 64, "size=8 and gradient_accumulation_steps=1 would fit. "),
        (2, 12, "size=4 and gradient_accumulation_steps=4 would fit. "),
        (3, 48, "size=12 and gradient_accumulation_steps=1 would fit a new run whose main worker has .*size=9 .*=2"),
    ],
)
def test_trainer_with_other_steps_learns_arguments_that_fit_without_a_larger_batch(
    num_ranks: int, samples: int, advice: str
) -> None:
    server = start(1, 2)
    report(server, 1, per_step=1, total_steps=100, num_ranks=2, samples_per_step=32)
    report(server, 2, per_step=1, total_steps=3200 // samples, num_ranks=num_ranks, samples_per_step=samples)
    assert re.search(f"has {samples} samples in a step instead of 32.*{advice}", str(server.error(2)))


@pytest.mark.parametrize("first_sample", [7, 8, 0], ids=["same", "other", "unknown"])
def test_smaller_micro_batches_are_named_unless_their_steps_begin_with_the_same_sample(first_sample: int) -> None:
    server = start(1, 2)
    report(server, 1, steps=tuple(replace(step, first_sample=7) for step in steps(1, 2, 3, 4)))
    smaller = tuple(replace(step, first_sample=first_sample) for step in steps(9, 9, 9, 9, passes=8))
    report(server, 2, steps=smaller, per_step=8)
    difference = "8 micro-batches per step instead of 4"
    assert (difference in str(server.error(2))) == (first_sample == 8)
    assert (f"{difference}, and its samples cannot be compared" in log(server)) == (first_sample == 0)


PROBE = DatasetProbe(0, 100, (sketch(1, 2),) * 4)
STALE_PROBE = replace(PROBE, batches=(*PROBE.batches[:3], sketch(9, 2)))


@pytest.mark.parametrize(
    ("probe", "error"),
    [(STALE_PROBE, "other samples than the run's"), (replace(PROBE, dataset_size=99), "99 samples instead of 100")],
)
def test_worker_with_another_dataset_is_refused_before_it_gets_work(probe: DatasetProbe, error: str) -> None:
    server = start(1, 2)
    report(server, 1, probes=(PROBE,))
    assert report(server, 2, probes=(probe,)) is None
    assert error in str(server.error(2))
    assert server.error(1) is None


def with_indices(fingerprints: tuple[StepFingerprint, ...], **fields: Any) -> tuple[StepFingerprint, ...]:
    return tuple(replace(step, order=7, **fields) for step in fingerprints)


def test_one_batch_with_other_values_is_reported_to_its_worker_among_equal_ones() -> None:
    server = start(1, 2)
    equal = with_indices(steps(1, 2, 3, 4, 5), sketch=sketch(1, 2))
    report(server, 1, steps=equal)
    report(server, 2, steps=(*equal[:2], replace(equal[2], sketch=sketch(1, 9)), *equal[3:]))
    assert server.last(2, HeartbeatReply).micro_batches.different_tensors == (1,)


NOT_AUGMENTED = (ScriptSetting(AUGMENTATION_SETTING, NO_AUGMENTATION),)


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"steps": with_indices(steps(1, 2, 3, 4))}, None),
        ({"steps": with_indices(steps(9, 9, 9, 9)), "probes": (PROBE,)}, None),
        ({"steps": with_indices(steps(9, 9, 9, 9))}, "they have other values in step 1"),
        ({"steps": steps(0, 0, 0, 0)}, None),
        ({"steps": steps(*[0] * 20)}, "the two have no batch of tensors in common"),
        ({"probes": (replace(STALE_PROBE, step=50),)}, "its dataset has other samples"),
    ],
)
def test_inputs_that_cannot_be_compared_cause_one_warning(fields: dict[str, Any], reason: str | None) -> None:
    server = start(1, 2)
    report(server, 1, steps=with_indices(steps(*range(1, 21)), input_sketch=sketch(1)), probes=(PROBE,))
    for _ in range(2):
        assignment = report(server, 2, **fields)
    assert assignment.held
    assert log(server).count(f"cannot be compared with the run's: {reason or ''}") == bool(reason)


@pytest.mark.parametrize("is_allowed", [False, True])
@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"settings": (ScriptSetting(UNSEEN_BATCHES_SETTING, ""),)}, "should_compute.. sees no batch"),
        ({"steps": steps(1, 2, 9, 4)}, "its inputs have other values in step 3"),
        ({"steps": with_indices(steps(1), input_sketch=sketch(9)), "probes": (PROBE,)}, "other values in step 1"),
        ({"steps": with_indices(steps(1, 9)), "probes": (PROBE,), "settings": NOT_AUGMENTED}, "values in step 2"),
        ({"steps": tuple(replace(step, order=8) for step in steps(1, 2, 3, 4))}, "it reads other batches"),
    ],
)
def test_worker_with_other_inputs_gets_no_work_unless_that_is_allowed(
    fields: dict[str, Any], reason: str, is_allowed: bool
) -> None:
    server = start(1, 2)
    allowed = (ScriptSetting("allowed data", ""),) if is_allowed else ()
    first_steps = with_indices(steps(*range(1, 21)), input_sketch=sketch(1))
    report(server, 1, steps=first_steps, probes=(PROBE,), settings=allowed)
    for _ in range(2):
        assignment = report(server, 2, **fields)
    assert bool(assignment.held) == is_allowed
    assert len(re.findall(f"worker w2 gets no work.*{reason}.*--metadata data=", log(server))) == (not is_allowed)


def test_worker_that_has_lowered_its_own_rate_gets_no_further_work() -> None:
    server = start(1, 2)
    report(server, 1, steps=with_indices(steps(1, 2, 3, 4), learning_rate=0.1))
    loop = MicroBatchReport(per_step=4, steps=with_indices(steps(1, 2, 3, 4), learning_rate=0.01), is_early=True)
    server.send(2, Heartbeat(0, 0, WorkerReport(steps=2), micro_batches=loop))
    assert not server.last(2, MicroBatchAssignment).held
    assert "its script has set another learning rate" in log(server)


def test_main_workers_rates_reach_the_others_until_it_leaves() -> None:
    server = start(1, 2)
    decisions = RateDecisions(1, (RateChange(1, 0, (0.01,)),))
    loop = MicroBatchReport(per_step=4, position=3 * TICKS_PER_STEP, is_early=True)
    server.send(1, Heartbeat(0, 0, micro_batches=loop, rate_decisions=decisions))
    assert report(server, 2).rate_decisions == replace(decisions, decided_step=2)
    server.drop(1)
    assert report(server, 2).rate_decisions is None


@pytest.mark.parametrize("crashes", [False, True])
def test_misconfigured_worker_does_not_block_the_run_after_it_has_left(crashes: bool) -> None:
    server = start(1, 2, 3)
    report(server, 1, total_steps=7)
    report(server, 2, total_steps=100)
    assert isinstance(server.error(2), ConfigError)
    if crashes:
        server.drop(1)
    else:
        server.send(1, Leave(LeaveReason.LEFT))
    assignment = report(server, 3, total_steps=100)
    assert assignment is not None
    assert assignment.held


def argument(name: str, value: str) -> ScriptSetting:
    return ScriptSetting(f"argument {name}", value, is_argument=True)


def script(name: str, checksum: str) -> ScriptSetting:
    return ScriptSetting("the script", f"{name} with checksum {checksum}")


@pytest.mark.parametrize(
    ("ours", "theirs", "key"),
    [
        (script("train.py", "1"), script("train.py", "2"), "train.py"),
        (script("train.py", "1"), script("copy.py", "1"), None),
        (ScriptSetting("file a/b.yaml", "b.yaml with checksum 1"), ScriptSetting("file a/b.yaml", "other"), "a/b.yaml"),
        (ScriptSetting("the seed", "1"), ScriptSetting("the seed", "2"), None),
        (argument("--dropout", "0.1"), argument("--dropout", "0.2"), "dropout"),
        (argument("--smooth", "given"), ScriptSetting("the seed", "1"), "smooth"),
        (argument("--config", "a/small.yaml"), argument("--config", "a/large.yaml"), "config"),
        (argument("--config", "/a/small.yaml"), argument("--config", r"C:\b\small.yaml"), None),
        (argument("1", "/data/text.bin"), argument("1", "copy.bin"), None),
        (argument("-f", "/tmp/a.json"), argument("-f", "/tmp/b.json"), None),
        (argument("--epsilon", "8/255"), argument("--epsilon", "4/255"), "epsilon"),
        (argument("--loss", "torch.nn.L1Loss"), argument("--loss", "torch.nn.MSELoss"), "loss"),
        (argument("--data", "/mnt/corpus"), argument("--data", "corpus"), None),
        (argument("--data-path", "/mnt/corpus"), ScriptSetting("the seed", "1"), None),
        (argument("--teacher", "/mnt/large.pt"), ScriptSetting("the seed", "1"), "teacher"),
        (argument("--teacher-path", "large.pt"), argument("--teacher-path", "small.pt"), "teacher-path"),
        (argument("--teacher-path", "/a/large.pt"), argument("--teacher-path", "large.pt"), None),
        (argument("--config-path", "large.yaml"), ScriptSetting("the seed", "1"), "config-path"),
        *[
            (argument(f"--{name}", "1"), argument(f"--{name}", "2"), name)
            for name in ("drop_out", "output-dropout", "rank-loss-weight", "noise-amp", "cache-ratio", "root-weight")
        ],
        *[
            (argument(name, "1"), argument(name, "2"), None)
            for name in ("--out", "--local_rank", "--use-amp", "--no-mps", "--num_proc", "--ngpu", "--datadir")
        ],
        *[
            (argument(name, "1"), argument(name, "2"), None)
            for name in ("--output_dir", "--num-workers", "--device", "data.root", "--per_device_train_batch_size")
        ],
    ],
)
def test_worker_with_other_files_or_arguments_is_refused_unless_they_are_harmless_or_allowed(
    ours: ScriptSetting, theirs: ScriptSetting, key: str | None
) -> None:
    server = start(1, 2, 3)
    report(server, 1, settings=(theirs,))
    report(server, 2, settings=(ours,))
    report(server, 3, settings=(ours, ScriptSetting(f"allowed {key}", "")))
    assert str(server.error(2)).endswith(f"--metadata {key}=") if key else server.error(2) is None
    assert server.error(3) is None


def test_worker_that_has_trained_gets_no_work_once_the_main_worker_returns_with_another_script() -> None:
    server = start(1, 2)
    report(server, 1, settings=(script("train.py", "1"),))
    report(server, 2, settings=(script("train.py", "1"),), trained=micro_batches(0))
    server.machine.split_run.scheduler.main.settings = {"the script": script("train.py", "2")}
    report(server, 2)
    assert server.error(2) is None
    assert "worker w2 gets no work" in log(server)


@pytest.mark.parametrize("name", ["the optimizer's lr", "any other wording"])
def test_worker_with_other_training_settings_is_refused_before_it_gets_work(name: str) -> None:
    server = start(1, 2)
    report(server, 1, settings=(ScriptSetting(name, "1", must_match=True),))
    assert report(server, 2, settings=(ScriptSetting(name, "2", must_match=True),)) is None
    assert f"{name} is 2 instead of 1. Use the same command" in str(server.error(2))
    assert server.error(1) is None


def test_refused_worker_does_not_delay_the_end() -> None:
    server = start(1, 2)
    report(server, 1, steps=steps(1, 2, 3, 4))
    report(server, 2, steps=steps(9, 9, 9, 9, passes=8, samples=64), per_step=8)
    assert "product of batch size, accumulation and ranks on all machines" in str(server.error(2))
    report(server, 1, position=TICKS_PER_STEP, trained=micro_batches(0, 1, 2, 3), has_ended=True)
    for _ in ("open round", "final round"):
        server.contribute(1)
    assert server.machine.phase is ServerPhase.FINISHED


def finish(server: ScriptedServer, *peers: int) -> str:
    """Play the last rounds, and return the account that the server logs and sends to its workers."""
    for _ in ("open round", "final round"):
        for peer in peers:
            server.contribute(peer)
    [account] = [line for line in log(server).splitlines() if line.startswith("micro-batches: ")]
    assert account in [message.text for message in server.received(peers[0], LogMessage)]
    return account


@pytest.mark.parametrize(
    ("other_steps", "reason"),
    [
        (steps(1, 2), ""),
        (steps(0, 2), ""),
        (steps(1, 9), "have read different batches"),
        (steps(0, 0), "could not be compared"),
        (steps(8, 9, passes=8), "could not be compared"),
        (steps(1) + steps(1, 2, passes=3)[1:], "could not be compared"),
    ],
)
@pytest.mark.parametrize("is_ahead", [False, True])
def test_account_claims_no_zeros_unless_the_batches_were_equal(other_steps: Any, reason: str, is_ahead: bool) -> None:
    server = ScriptedServer(config={"steps": 2}).start(1, 2)
    end: dict[str, Any] = {"position": 2 * TICKS_PER_STEP, "has_ended": True}
    report(server, 1, trained=micro_batches(0, 2, 4, 6), steps=() if is_ahead else steps(1, 2))
    report(server, 2, trained=micro_batches(1, 3, 5, 7), steps=other_steps, **end)
    report(server, 1, steps=steps(1, 2) if is_ahead else (), **end)
    account, status = finish(server, 1, 2), build_status(server.machine, server.now)
    assert ("0 repeated" in account) == ("0 never trained" in account) == (not reason)
    assert list(status.micro_batches) == (["trained"] if reason else ["trained", "repeated", "never_trained"])
    assert ("about" in account) == ("is an estimate" in format_summary(status)) == bool(reason)


def test_account_claims_no_zeros_after_a_worker_has_vanished_with_its_work() -> None:
    server = ScriptedServer(config={"steps": 1}).start(1, 2)
    report(server, 1)
    report(server, 2, held=micro_batches(3))
    server.send(2, Leave(LeaveReason.LEFT))
    report(server, 1, position=TICKS_PER_STEP, trained=micro_batches(0, 1, 2, 3), has_ended=True)
    assert finish(server, 1) == "micro-batches: about 4 trained"


def test_restarted_server_estimates_the_account_from_a_workers_watermark() -> None:
    crashed = ScriptedServer(config={"steps": 2}).start(1, 2)
    report(crashed, 1, position=TICKS_PER_STEP, trained=micro_batches(0, 1, 3))
    last = report(crashed, 2, position=TICKS_PER_STEP)
    assert last is not None

    server = ScriptedServer(config={"steps": 2}).start(2)
    inherited: dict[str, Any] = {"watermark": last.watermark, "frontier": last.frontier}
    report(server, 2, position=2 * TICKS_PER_STEP, trained=micro_batches(4, 5, 6, 7), has_ended=True, **inherited)

    assert finish(server, 2) == "micro-batches: about 7 trained, about 1 never trained"


# --- a lone worker ------------------------------------------------------------------------------------------


def start_alone(address: str = "127.0.0.1", size: int = 1024) -> ScriptedServer:
    config = {"split_work": True, "selection": None, "local_steps": None}
    server = ScriptedServer(num_parameters=size, config=config, limits={"min_workers": 1})
    server.hello(1)
    server.member(1).caller = CallerIdentity(address)
    server.send_initial_model(1)
    server.ready(1)
    return server


def open_round(server: ScriptedServer) -> tuple[WireDtype, int, int]:
    """Return the wire dtype, the number of values and the pause in milliseconds that worker 1 was told last."""
    *_, last = (message for message in server.sent[1] if isinstance(message, OpenRound | Commit))
    return last.plan.wire_dtype, last.plan.count, last.pause_ms


def test_local_worker_has_rare_lossless_rounds_until_another_joins() -> None:
    server = start_alone()
    server.contribute(1)
    assert open_round(server) == (WireDtype.FLOAT32, 1024, 5000)
    server.hello(2)
    assert open_round(server) == (WireDtype.FLOAT32, 1024, 0)
    server.contribute(1)
    assert open_round(server) == (WireDtype.INT4, 256, 5000), "the rounds must leave the link to the download"
    server.drained(2)
    server.ready(2)
    assert open_round(server) == (WireDtype.INT4, 256, 0)
    server.contribute(1)
    assert open_round(server) == open_round(start_alone("192.0.2.1")) == (WireDtype.INT4, 256, 50)


def test_first_rounds_of_a_lone_worker_leave_most_weights_unchanged() -> None:
    server = start_alone(size=1 << 17)
    for count in 1 << 14, 1 << 14, 1 << 14, 1 << 17:
        assert open_round(server) == (WireDtype.FLOAT32, count, 5000)
        server.contribute(1)


def test_stop_request_ends_the_pause_of_a_lone_worker() -> None:
    server = start_alone()
    server.stop()
    assert open_round(server) == (WireDtype.FLOAT32, 1024, 0)


def test_checkpoint_accounts_only_for_the_steps_that_its_model_contains() -> None:
    server = start_alone()
    server.send(1, server.contribution(run_steps=1, update_steps=1, total_steps=1))
    report(server, 1, position=2 * TICKS_PER_STEP, trained=micro_batches(*range(8)))
    *_, saved = server.machine.iter_saved_state()
    assert saved is not None
    assert saved.micro_batches == MicroBatchLedger(((0, TICKS_PER_STEP),), TICKS_PER_STEP, num_trained=4)


# --- failures and the end of the run ------------------------------------------------------------------------


def test_worker_that_returns_after_a_cut_keeps_its_work_without_a_message() -> None:
    server = start(1, 2)
    first = report(server, 1)
    server.drop(1)
    server.hello(3, "w1")
    assert report(server, 3) == first
    assert "micro-batches" not in log(server)


def test_others_do_not_run_ahead_while_the_main_worker_waits_for_inherited_micro_batches() -> None:
    server = ScriptedServer(config={"steps": 100, "main_worker": "w1"}).start(1, 2)
    report(server, 1)
    returned: dict[str, Any] = {"position": 2 * TICKS_PER_STEP, "frontier": 2 * TICKS_PER_STEP}
    early = report(server, 2, **returned)
    assert early is not None
    assert (early.frontier, early.held) == (2 * TICKS_PER_STEP, ())
    server.tick(server.now + 2 * server.machine.limits.heartbeat_s)
    late = report(server, 2, **returned)
    assert late is not None
    assert late.held


def test_work_of_a_worker_that_leaves_is_reassigned_from_the_position_of_another() -> None:
    server = start(1, 2)
    report(server, 1)
    server.send(1, Leave(LeaveReason.LEFT))
    assignment = report(server, 2, position=TICKS_PER_STEP // 4)
    assert assignment is not None
    assert assignment.held == ((TICKS_PER_STEP // 4, TICKS_PER_STEP),)
    assert "reassigning the 3 micro-batches of worker w1" in log(server)


def test_hung_worker_delays_the_end_only_briefly_and_its_micro_batches_are_counted() -> None:
    server = ScriptedServer(config={"steps": 2}).start(1, 2)
    report(server, 1, position=TICKS_PER_STEP)
    for _ in range(2):
        assert server.machine.ending.stop_reason is None
        report(server, 2, position=TICKS_PER_STEP // 4, trained=micro_batches(0), compute_s=0.1)
        report(server, 1, position=2 * TICKS_PER_STEP, trained=micro_batches(0, 3, 4, 5, 6), has_ended=True)
        server.now += 5
    assert server.machine.ending.stop_reason == "the script's loop has ended"
    server.send(2, Leave(LeaveReason.LEFT))  # It has never sent its one update.
    for _ in ("open round", "final round"):
        server.contribute(1)
    assert log(server).count("micro-batches: about 4 trained, about 4 never trained") == 1
    assert any("4 never trained" in line.text and not line.is_informational for line in server.received(1, LogMessage))
    assert build_status(server.machine, server.now).micro_batches == {"trained": 4, "never_trained": 4}


@pytest.mark.parametrize(("sent_steps", "expected_wait_s"), [(40, 0), (0, 20)])
def test_stalled_worker_gets_half_the_time_of_its_unsent_work(sent_steps: int, expected_wait_s: int) -> None:
    """A worker has much to send if it has trained on while the server was down."""
    server = ScriptedServer(config={"steps": 11}).start(1, 2)
    loop = MicroBatchReport(
        per_step=4, compute_s=1.0, num_timed=1, position=10 * TICKS_PER_STEP, trained=micro_batches(*range(40))
    )
    heartbeat = Heartbeat(0, 0, WorkerReport(steps=40), micro_batches=loop)
    report(server, 1)
    server.send(2, heartbeat)
    server.send(2, server.contribution(1.0, total_steps=sent_steps, update_steps=sent_steps))
    server.contribute(1)

    end_s = server.now + 15
    while server.machine.ending.stop_reason is None and server.now < end_s + 60:
        server.now += 1
        server.send(2, heartbeat)
        report(server, 1, position=11 * TICKS_PER_STEP, has_ended=server.now >= end_s)
    assert server.now - end_s == expected_wait_s


@pytest.mark.parametrize("sent_steps", [0, 1])
def test_contribution_without_values_does_not_count_steps_as_sent(sent_steps: int) -> None:
    """A worker whose loop has paused contributes its step count, but cannot read its model."""
    server = ScriptedServer(config={"steps": 11}).start(1, 2)
    loop = MicroBatchReport(per_step=4, position=10 * TICKS_PER_STEP, trained=micro_batches(*range(40)))
    report(server, 1)
    server.send(2, Heartbeat(0, 0, WorkerReport(steps=40), micro_batches=loop))
    if sent_steps:
        server.send(2, server.contribution(1.0, total_steps=sent_steps, update_steps=sent_steps))
        server.contribute(1)

    server.send(2, server.contribution(values=b"", total_steps=40))
    server.contribute(1)
    _, paused = server.machine.members.workers()
    assert server.machine.count_unsent_micro_batches(paused) == 40 - sent_steps


def send_large_update() -> ScriptedServer:
    """Return a server that has deferred the update in which worker 2 has sent all its 10 micro-batches."""
    server = start(1, 2)
    loop = MicroBatchReport(per_step=4, position=3 * TICKS_PER_STEP, trained=micro_batches(*range(10)))
    report(server, 1)
    server.send(2, Heartbeat(0, 0, WorkerReport(steps=10), micro_batches=loop))
    for peer, value in ((1, 1.0), (2, 9.0)):
        server.send(peer, server.contribution(value, total_steps=10, update_steps=10, loss=1.0, first_loss=1.0))
    return server


def test_deferred_update_of_a_worker_that_has_left_counts_as_missing() -> None:
    server = send_large_update()
    server.send(2, Leave(LeaveReason.LEFT))
    assert not server.machine.split_run.scheduler.counts.trained


def test_quarantine_counts_the_steps_of_the_trial_if_the_loss_arrives_without_values() -> None:
    server = send_large_update()
    server.send(2, server.contribution(values=b"", total_steps=10, loss=50.0))
    server.contribute(1)
    assert "worker w2 may be diverging" in log(server)
    assert not server.machine.split_run.scheduler.counts.trained


@pytest.mark.parametrize(("loss", "num_trained"), [(1.0, 10), (50.0, 0)])
def test_trial_of_a_leaving_worker_ends_with_its_last_loss(loss: float, num_trained: int) -> None:
    server = send_large_update()
    server.send(2, server.contribution(9.0, total_steps=10, update_steps=10, loss=loss, is_leaving=True))
    server.contribute(1)
    server.send(2, Leave(LeaveReason.LEFT))
    assert server.machine.split_run.scheduler.counts.trained == num_trained


def test_worker_that_is_still_skipping_forward_does_not_delay_the_end() -> None:
    server = start(1, 2)
    report(server, 2)
    report(server, 1, position=TICKS_PER_STEP, trained=micro_batches(0, 1, 2, 3), has_ended=True)
    assert server.machine.ending.stop_reason == "the script's loop has ended"


def test_worker_that_is_still_downloading_does_not_delay_the_end() -> None:
    server = start(1)
    server.hello(2)
    report(server, 1, position=TICKS_PER_STEP, trained=micro_batches(0, 1, 2, 3), has_ended=True)
    for _ in ("open round", "final round"):
        server.contribute(1)
    assert server.machine.phase is ServerPhase.FINISHED


# --- a server whose options conflict with the run's ---------------------------------------------------------


@pytest.fixture
def saved() -> SavedState:
    server = start(1)
    server.contribute(1)
    *_, state = server.machine.iter_saved_state()
    assert state is not None
    return state


def test_server_does_not_start_with_options_that_conflict_with_its_checkpoint(saved: SavedState) -> None:
    with pytest.raises(ConfigError, match="--max-steps"):
        ServerStateMachine(RunConfig(max_steps=100), ServerLimits(min_workers=2), RUN_ID, 0.0, saved)


def test_failed_start_of_training_leaves_the_server_unchanged(saved: SavedState) -> None:
    machine = ServerStateMachine(RunConfig(max_steps=100), ServerLimits(), RUN_ID, 0.0)
    machine.layout = saved.layout
    machine.enter_phase(ServerPhase.RECOVERING)
    with pytest.raises(ConfigError):
        Training(machine, saved.replica, saved.config)
    assert (machine.phase, machine.term) == (ServerPhase.RECOVERING, 1)


def test_conflicting_options_do_not_end_the_workers_that_hold_the_run() -> None:
    """The workers retry until the server is restarted with other options."""
    run = RecoveryScenario(1, 2, 3)
    run.server = ScriptedServer(config={"max_steps": 100})
    run.report["config"] = replace(run.report["config"], split_work=True)
    run.reconnect(1, 2, 3)
    run.server.wait_for_start_delay()
    run.send_snapshot(1)
    assert isinstance(run.server.error(1), RejectedError)
    assert run.server.machine.replica is None


def test_a_few_untrained_micro_batches_are_reported_without_a_warning() -> None:
    server = ScriptedServer(config={"steps": 25}).start(1)
    report(server, 1, position=25 * TICKS_PER_STEP, trained=micro_batches(*range(1, 100)), has_ended=True)
    for _ in ("open round", "final round"):
        server.contribute(1)
    text = "micro-batches: 99 trained, 0 repeated, 1 never trained"
    assert server.last(1, LogMessage) == LogMessage(text, is_informational=True)


@pytest.mark.parametrize("unsent_steps", [0, 5])
def test_idle_worker_that_misses_the_final_round_is_named_only_if_it_has_unsent_steps(unsent_steps: int) -> None:
    server = start(1, 2)
    for number in range(1, 6):
        if number == 5:
            server.stop()
        server.send(2, Heartbeat(0, 0, WorkerReport(steps=20 + unsent_steps)))
        server.send(1, server.contribution(1.0, total_steps=20 * number, update_steps=20))
        server.send(2, server.contribution(1.0, total_steps=20, update_steps=20 * (number == 1)))
        server.drained(1)
        server.drained(2)
    server.contribute(1)
    server.tick(server.now + 3)
    if unsent_steps:
        assert server.machine.phase is ServerPhase.RUNNING
        server.tick(server.now + server.machine.limits.round_timeout_s)
    assert server.machine.phase is ServerPhase.FINISHED
    assert ("w2" in server.machine.ending.lost_progress) == bool(unsent_steps)


def test_worker_that_has_never_trained_does_not_dilute_the_last_update() -> None:
    server = start(1, 2)
    for _ in range(3):
        server.send(1, server.contribution(1.0, total_steps=20, update_steps=20))
        server.send(2, server.contribution(0.0, total_steps=0, update_steps=0))
    assert server.machine.handler.aggregator is not None
    weighting = server.machine.handler.aggregator.weighting
    weighting.work.records["w1"].history = [(0.0, 20)]  # Its steps are older than the window of the speeds.
    assert weighting._relative_speeds(["w1", "w2"]) == {"w1": 1.0, "w2": 0.0}


@pytest.mark.parametrize("sent_steps", [1, 4])
@pytest.mark.parametrize("is_killed", [False, True])
def test_interrupted_worker_is_credited_only_with_the_steps_that_it_has_sent(sent_steps: int, is_killed: bool) -> None:
    server = start(1, 2)
    report(server, 1)
    loop = MicroBatchReport(per_step=4, trained=micro_batches(0, 1, 2, 3), is_interrupted=True)
    server.send(2, Heartbeat(0, 0, WorkerReport(steps=4), micro_batches=loop))
    server.send(2, server.contribution(1.0, total_steps=sent_steps, update_steps=sent_steps))
    server.contribute(1)
    if is_killed:
        server.drop(2)
    else:
        server.send(2, Leave(LeaveReason.LEFT))
    assert server.machine.split_run.scheduler.counts[:3] == (sent_steps, 0, 4 - sent_steps)


def start_trial() -> ScriptedServer:
    """Return a server that defers the large update of worker 2, who has trained 40 micro-batches."""
    server = ScriptedServer(config={"steps": 100, "wire_dtype": WireDtype.INT4}).start(1, 2)
    report(server, 1)
    report(server, 2, trained=micro_batches(*range(40)))
    for total_steps, size in (10, 1.0), (20, 1.0), (30, 100.0):
        for peer, value in (1, 1.0), (2, size):
            server.send(peer, server.contribution(value, total_steps=total_steps, update_steps=10, loss=1.0))
    return server


def test_steps_of_a_failed_trial_do_not_count_as_trained() -> None:
    server = start_trial()
    server.send(1, server.contribution(1.0, total_steps=40, update_steps=10, loss=1.0))
    server.send(2, server.contribution(100.0, total_steps=40, update_steps=20, loss=50.0))
    assert server.machine.split_run.scheduler.counts[:3] == (20, 0, 20)


def test_final_round_collects_a_deferred_update_with_eight_bits() -> None:
    aggregator = start_trial().machine.handler.aggregator
    assert aggregator is not None
    assert aggregator.next_plan(stopping=True).wire_dtype is WireDtype.INT8


def test_model_is_torn_from_a_download_until_frequent_rounds_have_covered_it() -> None:
    server = start_alone()
    steps = iter(range(1, 99))

    def train_round() -> bool:
        step = next(steps)
        message = server.contribution(run_steps=step, update_steps=1, total_steps=step)
        for member in server.machine.members.active():
            server.send(member.peer, message)
        return server.machine.is_model_torn

    server.hello(2)
    assert [train_round() for _ in range(6)] == [False] + [True] * 5
    server.drained(2)
    server.ready(2)
    assert [train_round() for _ in range(7)] == [True] * 4 + [False] * 3


def test_finished_run_keeps_its_last_step_and_its_counts_for_a_returning_main_worker() -> None:
    server = ScriptedServer(config={"split_work": True}).start(1)
    report(server, 1, position=3 * TICKS_PER_STEP, trained=micro_batches(0, 3, 4), has_ended=True)
    for _ in ("open round", "final round"):
        server.contribute(1)
    *_, saved = server.machine.iter_saved_state()
    for machine in server.machine, ServerStateMachine(RunConfig(), ServerLimits(), RUN_ID, 0.0, saved):
        assert (machine.run_steps, machine.split_run.scheduler.counts.never_trained) == (3, 9)


def test_time_limit_of_another_worker_does_not_finish_the_run_of_a_crashed_main_worker() -> None:
    server = start(1, 2)
    report(server, 1)
    server.send(1, Leave(LeaveReason.FAILED))
    assignment = report(server, 2, position=TICKS_PER_STEP, trained=micro_batches(0, 1, 2, 3), has_ended=True)
    assert assignment is not None
    assert assignment.run_position > TICKS_PER_STEP, "the worker must leave instead of waiting"
    assert server.machine.ending.stop_reason is None


def test_another_script_changes_neither_the_validation_loss_nor_the_duration_of_the_run() -> None:
    server = start(1, 2)
    for peer in (1, 2):
        server.send(peer, Heartbeat(0, 0, WorkerReport(work=WorkReport(validation=Validation(peer, peer, False)))))
    report(server, 1, position=TICKS_PER_STEP, trained=micro_batches(0, 1, 2, 3), has_ended=True)
    for _ in ("open round", "final round"):
        server.contribute(1)
    server.send(2, Heartbeat(0, 0, WorkerReport(elapsed_s=100.0)))
    assert build_status(server.machine, server.now).validation_loss == 1
    assert server.machine.accountant.account.outage_s == 0


def test_each_dropped_step_counts_as_a_micro_batch_although_the_first_was_not_metered() -> None:
    stats = MemberStats(report=WorkerReport(steps=7, work=WorkReport(batches=6)))
    assert stats.count_micro_batches(5) == 5


def test_server_forgets_the_recent_rate_of_a_departed_worker() -> None:
    server = start(1, 2)
    server.send(2, Heartbeat(0, 0, WorkerReport(steps=4)))
    assert server.machine.accountant.batch_rates
    server.drop(2)
    assert not server.machine.accountant.batch_rates


def test_process_that_returns_under_another_name_gets_its_assignment() -> None:
    server = start(1, 2)
    report(server, 1)
    report(server, 2)
    hello = server.member(2).hello
    server.drop(2)
    server.send(3, replace(hello, name="other"))
    assert report(server, 3) is not None
