"""Runs unmodified third-party training programs in runs that split their work.

`make test-extra NAME=long` provides an environment with the versions in programs-requirements.txt.
"""

from __future__ import annotations

import json
import random
import re
import sys
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from statistics import mean

import pytest
from doc_pages import ROOT
from processes import Process, Processes

STEPS = 40
ACCUMULATION = 4
BATCH_SIZE = 2
WAIT_S = 400.0
WORDS = ["red", "green", "blue", "black", "white", "brown", "pink", "gray"]
MODEL_SIZES = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2}
VOCABULARY_SIZE = 320

needs_programs = pytest.mark.skipif(find_spec("litgpt") is None, reason="the programs are not installed")


@dataclass(frozen=True)
class Program:
    """A training program that takes `STEPS` steps and writes into the directory `out`.

    Attributes:
        command: The words that name the program and its mode, as in the documentation.
        options: The remaining arguments. `{inputs}` stands for the directory of the model and the data.
        saved: Glob pattern of the file with the final weights.
        loss_pattern: Regular expression for a logged training loss in the standard output.
        skips_forward: Whether a worker can skip the forward computation of other workers' batches too.
        has_trainer: Whether the program uses Transformers' `Trainer`, so that the server needs no `--steps`.
    """

    command: str
    options: str
    saved: str
    loss_pattern: str = r"'loss': '?([\d.]+)"
    skips_forward: bool = True
    has_trainer: bool = True

    def arguments(self, inputs: Path) -> list[str]:
        name, *arguments = f"{self.command} {self.options}".split()
        return [str(Path(sys.executable).with_name(name)), *(word.format(inputs=inputs) for word in arguments)]


TRAINER_OPTIONS = f"""--output_dir out --use_cpu true --bf16 false --fp16 false --report_to none --logging_steps 1
    --per_device_train_batch_size {BATCH_SIZE} --gradient_accumulation_steps {ACCUMULATION} --learning_rate 3e-3
    --dataloader_num_workers 0 --disable_tqdm true"""

PROGRAMS = {
    "litgpt": Program(
        "litgpt finetune_full",
        f"""{{inputs}}/litgpt --out_dir out --precision 32-true --data JSON --data.json_path {{inputs}}/alpaca.json
        --data.val_split_fraction 0.05 --data.num_workers 0 --data.mask_prompt true --train.max_steps {STEPS}
        --train.micro_batch_size {BATCH_SIZE} --train.global_batch_size {BATCH_SIZE * ACCUMULATION}
        --train.lr_warmup_steps 2 --train.log_interval {ACCUMULATION}""",
        saved="final/lit_model.pth",
        loss_pattern=r"loss train: ([\d.]+)",
        has_trainer=False,
    ),
    "ms-swift": Program(
        "swift sft",
        f"""--model {{inputs}}/model --model_type qwen2 --template qwen --tuner_type full --torch_dtype float32
        --dataset {{inputs}}/alpaca.json --add_version false --check_model false --max_steps {STEPS}
        --save_strategy steps {TRAINER_OPTIONS}""",
        saved=f"checkpoint-{STEPS}/model.safetensors",
        skips_forward=False,  # It computes the token accuracy of every batch in NumPy.
    ),
    "torchtune": Program(
        "tune run full_finetune_single_device",
        f"""--config qwen2/0.5B_full_single_device output_dir=out device=cpu dtype=fp32 optimizer.lr=3e-3 seed=0
        batch_size={BATCH_SIZE} gradient_accumulation_steps={ACCUMULATION} checkpointer.checkpoint_dir={{inputs}}/model
        tokenizer.path={{inputs}}/model/vocab.json tokenizer.merges_file={{inputs}}/model/merges.txt
        tokenizer.special_tokens_path={{inputs}}/special_tokens.json dataset.source=json
        dataset.data_files={{inputs}}/alpaca.json model._component_=torchtune.models.qwen2.qwen2
        model.vocab_size={VOCABULARY_SIZE} model.num_layers=2 model.num_heads=2 model.num_kv_heads=2 model.embed_dim=64
        model.intermediate_dim=128 model.max_seq_len=512
        metric_logger._component_=torchtune.training.metric_logging.StdoutLogger ~metric_logger.log_dir""",
        saved="epoch_0/*.safetensors",
        loss_pattern=r"\| loss:([\d.]+)",
        has_trainer=False,
    ),
    "trl": Program(
        "trl sft",
        f"--model_name_or_path {{inputs}}/model --dataset_name {{inputs}}/text --max_steps {STEPS} {TRAINER_OPTIONS}",
        saved="model.safetensors",
        skips_forward=False,  # Its entropy metric reads the length of the logits, which differs between batches.
    ),
}


def write_data(directory: Path) -> None:
    """Write one epoch of `STEPS` steps. The samples differ in length, as real ones do."""
    generator = random.Random(0)
    texts = [
        " ".join(generator.choices(WORDS, k=generator.randint(2, 30))) for _ in range(STEPS * ACCUMULATION * BATCH_SIZE)
    ]
    samples = [{"instruction": "Name colors.", "input": "", "output": text} for text in texts]
    (directory / "alpaca.json").write_text(json.dumps(samples))
    (directory / "text").mkdir()
    (directory / "text" / "train.json").write_text(json.dumps([{"text": text} for text in texts]))


def write_model(directory: Path) -> None:
    """Write a tiny Qwen2 model and a byte-level tokenizer, in the formats of Transformers and LitGPT."""
    import torch
    import yaml
    from litgpt import GPT, Config
    from tokenizers.pre_tokenizers import ByteLevel
    from transformers import Qwen2Config, Qwen2ForCausalLM, Qwen2Tokenizer

    special = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
    vocabulary = {token: index for index, token in enumerate([*sorted(ByteLevel.alphabet()), "re", *special])}
    tokenizer = Qwen2Tokenizer(vocab=vocabulary, merges=[("r", "e")], extra_special_tokens=special[1:])
    for name in ("model", "litgpt"):
        tokenizer.save_pretrained(directory / name)
    (directory / "model" / "vocab.json").write_text(json.dumps(vocabulary))
    (directory / "model" / "merges.txt").write_text("#version: 0.2\nr e\n")
    (directory / "special_tokens.json").write_text(
        json.dumps({"added_tokens": [{"content": token, "id": vocabulary[token]} for token in special]})
    )
    torch.manual_seed(0)
    config = Qwen2Config(vocab_size=VOCABULARY_SIZE, num_key_value_heads=2, initializer_range=0.05, **MODEL_SIZES)
    Qwen2ForCausalLM(config).save_pretrained(directory / "model")
    sizes = {"padded_vocab_size": VOCABULARY_SIZE, "block_size": 512, "n_layer": 2, "n_head": 2, "n_embd": 64}
    (directory / "litgpt" / "model_config.yaml").write_text(yaml.safe_dump(sizes))
    torch.save(GPT(Config(**sizes)).state_dict(), directory / "litgpt" / "lit_model.pth")


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("inputs")
    write_data(directory)
    write_model(directory)
    return directory


def start(processes: Processes, arguments: list[str], directory: Path, address: str | None = None) -> Process:
    """Start a program in a new directory: as a worker of the server at `address`, or else alone."""
    directory.mkdir()
    environment = {"HF_HUB_OFFLINE": "1", "HF_HOME": str(directory / "cache"), "MODELSCOPE_CACHE": str(directory)}
    if address is None:
        return processes.python(*arguments, cwd=directory, **environment)
    worker = "worker", "--join", address, "--connect-timeout", f"{WAIT_S}s"
    return processes.loscar(*worker, "--", *arguments, cwd=directory, **environment)


def assert_saved_the_final_model(program: Program, directory: Path) -> None:
    """Check that the program's file has every tensor of the run's model. Programs rename tensors when they save."""
    import torch
    from safetensors.torch import load_file

    [path] = (directory / "out").glob(program.saved)
    saved = load_file(path) if path.suffix == ".safetensors" else torch.load(path)["model"]
    final = load_file(directory / "loscar-model.safetensors")
    trained = [name for name in final if name.endswith("weight")]
    assert trained
    for name in trained:
        assert any(torch.equal(final[name], tensor) for tensor in saved.values()), name


@pytest.mark.long
@pytest.mark.timeout(2 * WAIT_S)
@needs_programs
@pytest.mark.parametrize("name", PROGRAMS)
def test_workers_split_the_work_and_save_the_final_model(
    name: str, inputs: Path, processes: Processes, tmp_path: Path
) -> None:
    program = PROGRAMS[name]
    arguments = program.arguments(inputs)
    alone = start(processes, arguments, tmp_path / "alone")
    length = ["--split-work"] if program.has_trainer else ["--steps", str(STEPS)]
    server = processes.server("--min-workers", "2", *length)
    workers = {label: start(processes, arguments, tmp_path / label, server.address) for label in ("first", "second")}
    assert alone.wait(WAIT_S) == 0, alone.out + alone.err
    expected = [float(loss) for loss in re.findall(program.loss_pattern, alone.out)]
    assert len(expected) == STEPS

    computed = []
    for label, worker in workers.items():
        assert worker.wait(WAIT_S) == 0, worker.out + worker.err
        assert_saved_the_final_model(program, tmp_path / label)
        assert "start the server with --steps" not in worker.err
        assert ("only the backward passes are split" not in worker.err) == program.skips_forward
        [count] = re.findall(rf"computed (\d+) of the script's {STEPS * ACCUMULATION} micro-batches", worker.err)
        computed.append(int(count))
        losses = [float(loss) for loss in re.findall(program.loss_pattern, worker.out)]
        assert losses == pytest.approx(expected, abs=0.2 * expected[0])
        assert mean(losses[-10:]) == pytest.approx(mean(expected[-10:]), abs=0.1 * expected[0])
    assert min(computed) > STEPS * ACCUMULATION / 5
    assert sum(computed) == (STEPS - 1) * ACCUMULATION  # Both compute the first step, before they join.


@pytest.mark.long
@pytest.mark.timeout(2 * WAIT_S)
@needs_programs
def test_program_that_saves_only_at_its_last_step_saves_a_run_that_ends_early(
    inputs: Path, processes: Processes, tmp_path: Path
) -> None:
    steps = 300
    arguments = [*PROGRAMS["ms-swift"].arguments(inputs), "--max_steps", str(steps), "--logging_steps", "100"]
    program = replace(PROGRAMS["ms-swift"], saved=f"checkpoint-{steps}/model.safetensors")
    server = processes.server("--min-workers", "2", "--duration", "2s")
    workers = {label: start(processes, arguments, tmp_path / label, server.address) for label in ("first", "second")}
    for label, worker in workers.items():
        assert worker.wait(WAIT_S) == 0, worker.out + worker.err
        assert "remaining training steps are skipped" in worker.err
        assert_saved_the_final_model(program, tmp_path / label)


def test_page_lists_each_program_with_its_tested_version_and_command() -> None:
    page = (ROOT / "docs" / "guides" / "existing-script.md").read_text(encoding="utf-8")
    requirements = Path(__file__).with_name("programs-requirements.txt").read_text(encoding="utf-8")
    pinned = dict(re.findall("^(.+?)=+(.+)$", requirements, re.MULTILINE))
    rows = re.findall(r"^\| (\S+) \| (\S+) \| `(.+?)`.* \| Test \|$", page, re.MULTILINE)
    listed = {(name.lower(), version, command) for name, version, command in rows}
    assert listed == {(name, pinned[name], program.command) for name, program in PROGRAMS.items()}
