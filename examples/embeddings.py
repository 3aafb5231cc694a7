"""Embed the lines of a text with a real model, and find those that are closest to a question.

All workers tokenize, and one process runs the model: on a GPU if there is one, and otherwise on the
CPU. The model (90 MB) is downloaded on first use. Run this from the root of the repository:
pip install torch transformers
python examples/embeddings.py
"""

from typing import Any

import numpy
import torch
from transformers import AutoModel, AutoTokenizer

from map_reduce import ServerInterface, on_gpu, per_worker

NAME = "sentence-transformers/all-MiniLM-L6-v2"
QUESTION = "What is the weather like at sea?"


@per_worker
def tokenizer() -> Any:
    return AutoTokenizer.from_pretrained(NAME)


@per_worker
def model() -> Any:
    return AutoModel.from_pretrained(NAME).to("cuda" if torch.cuda.is_available() else "cpu")


@on_gpu
@torch.inference_mode()
def run_model(batches: list[Any]) -> Any:
    sums = []
    for batch in batches:
        inputs = {name: torch.from_numpy(array).to(model().device) for name, array in batch.items()}
        states = model()(**inputs).last_hidden_state
        sums.append((states * inputs["attention_mask"][..., None]).sum(1))
    return torch.nn.functional.normalize(torch.cat(sums)).cpu().numpy()


def embed(texts: list[str]) -> Any:
    """Return a unit vector for each text. Texts of similar length share a batch."""
    tokens = tokenizer()(texts, truncation=True, max_length=256)["input_ids"]
    order = numpy.argsort([len(ids) for ids in tokens])
    batches = []
    for start in range(0, len(order), 256):
        rows = [tokens[at] for at in order[start : start + 256]]
        batches.append(dict(tokenizer().pad({"input_ids": rows}, return_tensors="np")))
    return run_model(batches)[order.argsort()]


server = ServerInterface()
[question] = server.read([QUESTION]).map_batches(embed).collect()
lines = server.read("examples/sample.txt").filter(str.strip).map(lambda line: {"text": line})
rows = lines.with_column("vector", embed, "text", batch_size=4096)
for score, line in rows.map(lambda row: (float(row["vector"] @ question), row["text"])).top(3):
    print(f"{score:.2f}  {line}")
