"""Tests of sites that shard their model with FSDP2 or HSDP, beside sites that do not."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import loscar
from loscar_core.errors import ConfigError
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Process, Processes, Server, status_of, wait_until
from tests.harness.scripts import fsdp_behaviors, sharded_script
from tests.harness.scripts.sharded_script import Model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

WAIT_S = 200.0
SCRIPT = sharded_script.__file__
TORCHRUN = sys.executable, "-m", "torch.distributed.run", "--standalone"


class Sites:
    """Starts the ranks of sites in one directory."""

    def __init__(self, processes: Processes, directory: Path) -> None:
        self._processes = processes
        self._directory = directory

    def start(self, server: Server, scenario: str, kind: str, size: int, *variants: str) -> list[Process]:
        environment = {"WORLD_SIZE": str(size), "LOSCAR_STORE": str(self._directory / f"{kind}{size}")}
        command = SCRIPT, scenario, kind, server.address, *variants
        return [self._processes.python(*command, cwd=self._directory, RANK=str(i), **environment) for i in range(size)]

    def torchrun(self, server: Server, kind: str, size: int) -> Process:
        torchrun = *TORCHRUN, f"--nproc-per-node={size}"
        command = "join", server.address, "--name", kind, "--save-model", f"{kind}.safetensors", "--", *torchrun
        return self._processes.loscar(*command, SCRIPT, "unchanged", kind, cwd=self._directory)

    def assert_one_trained_model(self, *sites: list[Process]) -> None:
        ranks = [rank for site in sites for rank in site]
        for rank in ranks:
            assert rank.wait(WAIT_S) == 0, "\n".join(other.err for other in ranks)
        results = [torch.load(path) for path in self._directory.glob("*.pt")]
        assert len(results) == len(ranks)
        for result in results:
            torch.testing.assert_close(result["model"], results[0]["model"], rtol=0, atol=0)
            first_loss, final_loss, repeated_loss = result["losses"]
            assert final_loss == repeated_loss < 0.7 * first_loss


@pytest.fixture
def sites(processes: Processes, tmp_path: Path) -> Sites:
    return Sites(processes, tmp_path)


@pytest.mark.ci
def test_unchanged_script_under_torchrun_ends_with_its_rows_of_the_complete_model_file(
    sites: Sites, processes: Processes, tmp_path: Path
) -> None:
    server = processes.server("--min-workers", "2")
    site = sites.torchrun(server, "fsdp", 2)
    model = Model()
    with loscar.join(server.address, model, network=loscar.NetworkOptions(connect_timeout_s=WAIT_S)) as session:
        model.gate.bias.data += 1
        session.step()
    assert site.wait(WAIT_S) == 0, site.err
    assert site.err.index("the training begins") < site.err.index("joined run")
    assert "have no optimizer" not in site.err

    saved = load_file(tmp_path / "fsdp.safetensors")
    torch.testing.assert_close(saved, dict(model.state_dict()), rtol=0, atol=0)
    shards = [torch.load(tmp_path / f"fsdp-{rank}.pt") for rank in range(2)]
    for name, _ in model.named_parameters():
        assert torch.equal(torch.cat([shard[name] for shard in shards]), saved[name]), name
    for name, _ in model.named_buffers():
        assert all(torch.equal(shard[name], saved[name]) for shard in shards), name


@pytest.mark.parametrize(
    ("sizes", "variants", "options"),
    [
        ({"fsdp": 3, "ddp": 2, "plain": 1}, [], []),
        ({"hsdp": 4, "fsdp": 1}, ["mixed"], ["--selection", "topk"]),
        ({"fsdp": 3, "plain": 1}, ["frozen"], ["--selection", "range"]),
    ],
    ids=["default", "replicas, mixed precision and top-k", "frozen base"],
)
def test_all_ranks_of_unequal_sites_end_with_one_model(
    sizes: dict[str, int], variants: list[str], options: list[str], sites: Sites, processes: Processes
) -> None:
    server = processes.server("--min-workers", str(len(sizes)), "--max-steps", "80", *options)
    started = [sites.start(server, "train", kind, size, *variants) for kind, size in sizes.items()]
    sites.assert_one_trained_model(*started)


def test_sharded_base_with_other_weights_is_refused(sites: Sites, processes: Processes) -> None:
    server = processes.server("--min-workers", "1")
    torch.manual_seed(1)
    session = loscar.join(server.address, Model(freezes_base=True))
    for rank in sites.start(server, "train", "fsdp", 2, "frozen"):
        assert rank.wait(WAIT_S) == 1
        assert "ModelMismatchError" in rank.err
    session.close()


@pytest.mark.parametrize("victim", [0, 1])
def test_site_leaves_when_a_rank_dies_and_returns_with_more_ranks(
    victim: int, sites: Sites, processes: Processes
) -> None:
    server = processes.server("--min-workers", "2", "--recovery-timeout", "0s")
    steady, failing = sites.start(server, "train", "plain", 1), sites.start(server, "train", "fsdp", 2)

    def wait_for_training(num_workers: int) -> None:
        def is_training() -> bool:
            members = status_of(server.address).members
            return [member.steps > 40 for member in members] == [True] * num_workers

        wait_until(is_training, f"{num_workers} workers train", WAIT_S)

    wait_for_training(2)
    failing[victim].signal(signal.SIGKILL)
    assert failing[1 - victim].wait(WAIT_S) != 0
    wait_for_training(1)
    returned = sites.start(server, "train", "fsdp", 3)
    wait_for_training(2)
    server.end_run()
    sites.assert_one_trained_model(steady, returned)


def test_merge_reaches_the_sharded_weights_of_a_schedule_free_optimizer(sites: Sites, processes: Processes) -> None:
    pytest.importorskip("schedulefree")
    server = processes.server("--min-workers", "2", "--aggregation", "mean", "--divergence-factor", "off")
    ranks = sites.start(server, "schedule_free", "fsdp", 2)
    model = Model()
    with loscar.join(server.address, model) as session:
        for parameter in model.parameters():
            parameter.data += 0.1
        wait_until(lambda: session.step() or session.finished, "the other site ends the run")
    assert [rank.wait(WAIT_S) for rank in ranks] == [0, 0], ranks[0].err + ranks[1].err


def test_other_kinds_of_parallelism_are_refused_on_all_ranks(sites: Sites, processes: Processes) -> None:
    for rank in sites.start(processes.server("--min-workers", "1", "--drift-correction"), "refusals", "fsdp", 2):
        assert rank.wait(WAIT_S) == 0, rank.err


def test_loop_that_does_not_ask_cannot_split_its_work_and_learns_its_choices(
    sites: Sites, processes: Processes
) -> None:
    site = sites.torchrun(processes.server("--min-workers", "1", "--split-work"), "fsdp", 2)
    assert site.wait(WAIT_S) == ConfigError.exit_code
    for choice in ("loscar.should_compute()", "`loscar.join`", "--no-split-work"):
        assert choice in site.err


def test_unchanged_trainer_ends_with_one_model_on_a_sharded_and_a_plain_site(
    processes: Processes, tmp_path: Path
) -> None:
    pytest.importorskip("transformers")
    server = processes.server("--min-workers", "2")
    script = str(SCRIPTS / "sharded_trainer_script.py")
    commands = {"sharded": (*TORCHRUN, "--nproc-per-node=2", script), "plain": (sys.executable, script)}
    started = [
        processes.loscar("join", server.address, "--name", name, "--", *command, name, cwd=tmp_path)
        for name, command in commands.items()
    ]
    for site in started:
        assert site.wait(WAIT_S) == 0, site.err
    plain, *ranks = (torch.load(tmp_path / f"{name}.pt") for name in ("plain-0", "sharded-0", "sharded-1"))
    for name, values in plain["shards"].items():
        assert torch.equal(torch.cat([rank["shards"][name] for rank in ranks]), values), name
    assert ranks[0]["loss"] == pytest.approx(plain["loss"], abs=0.2)
    assert plain["loss"] < 1.5  # An untrained model has a loss of 3.1.


def test_fsdp2_behaves_as_the_sessions_expect(processes: Processes, tmp_path: Path) -> None:
    command = *TORCHRUN, f"--nproc-per-node={fsdp_behaviors.NUM_RANKS}", fsdp_behaviors.__file__
    site = processes.start(*command, cwd=tmp_path, CUDA_VISIBLE_DEVICES="")
    assert site.wait(WAIT_S) == 0, site.err
    assert all(site.out.count(check.__name__) == fsdp_behaviors.NUM_RANKS for check in fsdp_behaviors.CHECKS)


def test_accelerate_does_not_shard_on_cpus_by_itself(processes: Processes, tmp_path: Path) -> None:
    """Accelerate 1.15.0 uses FSDP2 only with accelerators (`AcceleratorState.__init__`), and says nothing otherwise.

    Once this fails, `fsdp_on_cpu` and the guide's note about CPUs are obsolete.
    """
    pytest.importorskip("accelerate")
    (tmp_path / "script.py").write_text(
        "import accelerate, torch\n"
        "plugin = accelerate.FullyShardedDataParallelPlugin(fsdp_version=2)\n"
        "model = accelerate.Accelerator(cpu=True, fsdp_plugin=plugin).prepare(torch.nn.Linear(4, 4))\n"
        "print(type(model).__name__)\n"
        "torch.distributed.destroy_process_group()\n"
    )
    site = processes.start(*TORCHRUN, "--nproc-per-node=2", "script.py", cwd=tmp_path)
    assert site.wait(WAIT_S) == 0, site.err
    assert site.out.count("DistributedDataParallel") == 2


@pytest.mark.skipif(torch.cuda.device_count() < 2, reason="needs two GPUs")
@pytest.mark.parametrize("kind", ["fsdp", "ddp"])
@pytest.mark.parametrize("selection", ["range", "topk"])
def test_site_with_nccl_ends_with_the_model_of_a_single_gpu(
    kind: str, selection: str, sites: Sites, processes: Processes
) -> None:
    server = processes.server("--min-workers", "2", "--max-steps", "80", "--selection", selection)
    sites.assert_one_trained_model(sites.start(server, "train", kind, 2), sites.start(server, "train", "plain", 1))
