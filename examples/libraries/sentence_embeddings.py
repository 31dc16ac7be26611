"""Sentence Transformers: contrastive training of a small encoder on pairs of texts."""

import sys
from pathlib import Path

from datasets import Dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.losses import MultipleNegativesRankingLoss
from sentence_transformers.models import Pooling, Transformer
from transformers import BertConfig, BertModel, BertTokenizerFast

words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "good", "great", "fine", "nice", "bad", "awful", "poor", "sad"]
directory = Path(sys.argv[1])
(directory / "vocab.txt").write_text("\n".join(words), encoding="utf-8")
BertTokenizerFast(str(directory / "vocab.txt")).save_pretrained(directory / "base")
shape = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}
BertModel(BertConfig(vocab_size=len(words), **shape)).save_pretrained(directory / "base")

model = SentenceTransformer(modules=[Transformer(str(directory / "base")), Pooling(16)], device="cpu")
pairs = Dataset.from_dict({"anchor": words[5:9] * 8, "positive": words[9:13] * 8})
arguments = SentenceTransformerTrainingArguments(
    str(directory), num_train_epochs=500, report_to="none", save_strategy="no", disable_tqdm=True
)
SentenceTransformerTrainer(model, arguments, pairs, loss=MultipleNegativesRankingLoss(model)).train()

model.save_pretrained(str(directory / "model"))
print("saved", SentenceTransformer(str(directory / "model"), device="cpu").encode("good and bad")[:4].tolist())
