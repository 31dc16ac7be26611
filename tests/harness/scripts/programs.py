"""Third-party training programs and their inputs, for tests/e2e/test_programs.py."""

from __future__ import annotations

import json
import random
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

STEPS = 40
ACCUMULATION = 4
BATCH_SIZE = 2
WORDS = ["red", "green", "blue", "black", "white", "brown", "pink", "gray"]
VOCABULARY_SIZE = 320


@dataclass(frozen=True)
class Program:
    """A training program that takes `STEPS` steps and writes into the directory `out`.

    Attributes:
        title: The program's name in the documentation.
        package: The distribution whose version is reported.
        command: The command line. `{inputs}` stands for the directory of the model and the data, and the names of the
            model's sizes for their values.
        saved: Glob pattern of the file with the final weights.
        loss_pattern: Regular expression for a logged training loss in the standard output.
        has_trainer: Whether the program uses the `Trainer` of Transformers or Lightning.
    """

    title: str
    package: str
    command: str
    saved: str = "model.safetensors"
    loss_pattern: str = r"'loss': '?([\d.]+)"
    has_trainer: bool = True

    def arguments(self, inputs: Path, sizes: Mapping[str, int]) -> list[str]:
        name, *arguments = self.command.split()
        return [
            str(Path(sys.executable).with_name(name)),
            *(word.format(inputs=inputs, script=SCRIPT, **sizes) for word in arguments),
        ]


SCRIPT = Path(__file__).with_name("program_scripts.py")
SCRIPT_OPTIONS = f"{{inputs}} {STEPS} {ACCUMULATION} {BATCH_SIZE}"
TRAINER_OPTIONS = f"""--output_dir out --use_cpu true --bf16 false --fp16 false --report_to none --logging_steps 1
    --per_device_train_batch_size {BATCH_SIZE} --gradient_accumulation_steps {ACCUMULATION} --learning_rate 3e-3
    --dataloader_num_workers 0 --disable_tqdm true"""

TRL_OPTIONS = f"--model_name_or_path {{inputs}}/model --max_steps {STEPS} {TRAINER_OPTIONS}"

PROGRAMS = {
    "transformers": Program(
        "Transformers, `Trainer`", "transformers", f"python {{script}} transformers {SCRIPT_OPTIONS}"
    ),
    "trl-sft": Program("TRL, `trl sft`", "trl", f"trl sft --dataset_name {{inputs}}/text {TRL_OPTIONS}"),
    "trl-dpo": Program(
        "TRL, `trl dpo`", "trl", f"trl dpo --dataset_name {{inputs}}/pairs {TRL_OPTIONS} --learning_rate 1e-5"
    ),
    "sentence-transformers": Program(
        "sentence-transformers, with a cached loss",
        "sentence-transformers",
        f"python {{script}} sentence_transformers {SCRIPT_OPTIONS}",
    ),
    "lightning": Program("Lightning, `Trainer`", "lightning", f"python {{script}} lightning {SCRIPT_OPTIONS}"),
    "litgpt": Program(
        "LitGPT, `litgpt finetune_full`",
        "litgpt",
        f"""litgpt finetune_full {{inputs}}/litgpt --out_dir out --precision 32-true
        --data JSON --data.json_path {{inputs}}/alpaca.json
        --data.val_split_fraction 0.05 --data.num_workers 0 --data.mask_prompt true --train.max_steps {STEPS}
        --train.micro_batch_size {BATCH_SIZE} --train.global_batch_size {BATCH_SIZE * ACCUMULATION}
        --train.lr_warmup_steps 2 --train.log_interval {ACCUMULATION}""",
        saved="final/lit_model.pth",
        loss_pattern=r"loss train: ([\d.]+)",
        has_trainer=False,
    ),
    "ms-swift": Program(
        "ms-swift, `swift sft`",
        "ms-swift",
        f"""swift sft --model {{inputs}}/model --model_type qwen2 --template qwen --tuner_type full
        --torch_dtype float32 --dataset {{inputs}}/alpaca.json --add_version false --check_model false
        --max_steps {STEPS} --save_strategy steps {TRAINER_OPTIONS}""",
        saved=f"checkpoint-{STEPS}/model.safetensors",
    ),
    "torchtune": Program(
        "torchtune, `tune run full_finetune_single_device`",
        "torchtune",
        f"""tune run full_finetune_single_device
        --config qwen2/0.5B_full_single_device output_dir=out device=cpu dtype=fp32 optimizer.lr=3e-3 seed=0
        batch_size={BATCH_SIZE} gradient_accumulation_steps={ACCUMULATION} checkpointer.checkpoint_dir={{inputs}}/model
        tokenizer.path={{inputs}}/model/vocab.json tokenizer.merges_file={{inputs}}/model/merges.txt
        tokenizer.special_tokens_path={{inputs}}/special_tokens.json dataset.source=json
        dataset.data_files={{inputs}}/alpaca.json model._component_=torchtune.models.qwen2.qwen2
        model.vocab_size={VOCABULARY_SIZE} model.num_layers={{num_hidden_layers}} model.num_heads=2 model.num_kv_heads=2
        model.embed_dim={{hidden_size}} model.intermediate_dim={{intermediate_size}} model.max_seq_len=512
        metric_logger._component_=torchtune.training.metric_logging.StdoutLogger ~metric_logger.log_dir""",
        saved="epoch_0/*.safetensors",
        loss_pattern=r"\| loss:([\d.]+)",
        has_trainer=False,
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
    pairs = [{"prompt": "Name colors:", "chosen": f" {text}", "rejected": f" {text[::-1]}"} for text in texts]
    (directory / "pairs").mkdir()
    (directory / "pairs" / "train.json").write_text(json.dumps(pairs))


def write_model(directory: Path, sizes: Mapping[str, int]) -> None:
    """Write a Qwen2 model with these `sizes` and a byte-level tokenizer, in the formats of Transformers and LitGPT."""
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
    config = Qwen2Config(
        vocab_size=VOCABULARY_SIZE, num_attention_heads=2, num_key_value_heads=2, initializer_range=0.05, **sizes
    )
    Qwen2ForCausalLM(config).save_pretrained(directory / "model")
    gpt = {"padded_vocab_size": VOCABULARY_SIZE, "block_size": 512, "n_head": 2}
    gpt |= {"n_layer": sizes["num_hidden_layers"], "n_embd": sizes["hidden_size"]}
    (directory / "litgpt" / "model_config.yaml").write_text(yaml.safe_dump(gpt))
    torch.save(GPT(Config(**gpt)).state_dict(), directory / "litgpt" / "lit_model.pth")


def write_inputs(directory: Path, sizes: Mapping[str, int]) -> None:
    write_data(directory)
    write_model(directory, sizes)


def offline_environment(directory: Path) -> dict[str, str]:
    return {"HF_HUB_OFFLINE": "1", "HF_HOME": str(directory / "cache"), "MODELSCOPE_CACHE": str(directory)}


def has_saved_the_final_model(program: Program, directory: Path) -> bool:
    """Return whether the program's file has every tensor of the run's model. Programs rename tensors when they save."""
    import torch
    from safetensors.torch import load_file

    [path] = (directory / "out").glob(program.saved)
    saved = load_file(path) if path.suffix == ".safetensors" else torch.load(path)["model"]
    final = load_file(directory / "loscar-model.safetensors")
    weights = [tensor for name, tensor in final.items() if name.endswith("weight")]
    return bool(weights) and all(any(torch.equal(weight, tensor) for tensor in saved.values()) for weight in weights)
