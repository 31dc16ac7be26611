"""Tests of which arguments count as secrets."""

from __future__ import annotations

import shlex

import pytest

from loscar_core.redaction import PLACEHOLDER, redact_command, redact_message

SECRET = "s3cr3t-Value"


@pytest.mark.parametrize(
    "template",
    [
        "train.py --hf_token % --lr 1",
        "train.py --token=% --wandb-key % -password %",
        "train.py key=% +logger.apiKey=% --aws_secret_access_key %",
        "env HF_TOKEN=% PGPASSWORD=% python train.py",
        "train.py --data https://%@host/a --db=postgres://%@host 'https://host/a?sig=%&part=1'",
        "bash -lc 'HF_TOKEN=% python train.py --token % --lr 1; echo done'",
        """bash -c 'python train.py --password "%" --lr 1'""",
        """train.py --config '{"api_key": "%", "lr": 1}' --set=hub.token=%""",
        "train.py --openaikey % --secrets % --oauth % --authentication % --dbpwd % --api_keys % % --lr 1",
        "train.py --opts HF.TOKEN % SOLVER.LR 1",
        "train.py --header 'Bearer %'",
    ],
)
def test_secret_is_hidden_and_the_rest_of_the_command_stays(template: str) -> None:
    command = shlex.split(template.replace("%", SECRET))
    assert redact_command(command) == shlex.split(template.replace("%", PLACEHOLDER))
    assert redact_message(f"401 for {SECRET}", command, {}) == f"401 for {PLACEHOLDER}"


def test_secret_with_spaces_or_without_a_name_is_hidden() -> None:
    command = ["--password=a b", "--password", "-a b", "hf_" + "x" * 34]
    assert redact_command(command) == [f"--password={PLACEHOLDER}", "--password", PLACEHOLDER, PLACEHOLDER]


@pytest.mark.parametrize(
    "line",
    [
        "--max-tokens 5 --tokenizer gpt2 --tokenizer_name=gpt2 max_new_tokens=5",
        "--pad_token '<pad>' --eos-token-id 2 --text_key body --key-dim 64 --num_key_value_heads 4",
        "--use_auth_token --lr 1 --use_auth_token True --token-file token.txt",
        "--author me --monkey 1 --keypoints 17 --passes 2 https://host:80/a?part=1",
        "bash -c 'python train.py --token $HF_TOKEN --use_auth_token --lr 1'",
    ],
)
def test_ordinary_arguments_stay(line: str) -> None:
    assert redact_command(shlex.split(line)) == shlex.split(line)
