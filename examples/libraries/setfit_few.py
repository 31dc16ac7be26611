"""SetFit: few-shot text classification. The encoder is averaged, and each worker fits its own head."""

import sys
from pathlib import Path

from datasets import Dataset
from sentence_transformers import SentenceTransformer
from sentence_transformers.models import Pooling, Transformer
from setfit import SetFitModel, Trainer, TrainingArguments
from sklearn.linear_model import LogisticRegression
from transformers import BertConfig, BertModel, BertTokenizerFast

words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "good", "great", "fine", "nice", "bad", "awful", "poor", "sad"]
directory = Path(sys.argv[1])
(directory / "vocab.txt").write_text("\n".join(words), encoding="utf-8")
BertTokenizerFast(str(directory / "vocab.txt")).save_pretrained(directory / "base")
shape = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}
BertModel(BertConfig(vocab_size=len(words), **shape)).save_pretrained(directory / "base")

body = SentenceTransformer(modules=[Transformer(str(directory / "base")), Pooling(16)], device="cpu")
model = SetFitModel(model_body=body, model_head=LogisticRegression())
texts = Dataset.from_dict({"text": words[5:], "label": [0] * 4 + [1] * 4})
arguments = TrainingArguments(str(directory), batch_size=4, num_epochs=500, report_to="none", save_strategy="no")
Trainer(model, arguments, train_dataset=texts).train()

model.save_pretrained(str(directory / "model"))
print("saved", SetFitModel.from_pretrained(str(directory / "model")).encode(["good and bad"])[0][:4].tolist())
