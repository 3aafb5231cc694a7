"""Find the lines of a text that are closest in meaning to a question.

Each worker loads the model once, and embeds the lines in batches. The model (90 MB) is downloaded
on first use. Run this from the root of the repository:
pip install sentence-transformers
python examples/embeddings.py
"""

import sys
from importlib.util import find_spec
from typing import Any

from map_reduce import Options, ServerInterface, per_worker

if find_spec("sentence_transformers") is None:
    sys.exit("embeddings: a package is missing: pip install sentence-transformers")

QUESTION = "What is the weather like at sea?"


@per_worker
def load() -> tuple[Any, Any]:
    """Return the model and the embedding of the question."""
    from sentence_transformers import SentenceTransformer  # type: ignore[import-not-found]

    model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2")
    return model, model.encode(QUESTION)


def similarities(lines: list[str]) -> list[tuple[float, str]]:
    """Score each line by cosine similarity, which is the dot product of the unit vectors."""
    model, question = load()
    scores = model.encode(lines) @ question
    return [(round(float(score), 2), line) for score, line in zip(scores, lines, strict=True)]


# To run on GPUs, use Options(gpus_per_worker=1).
text = ServerInterface().read("examples/sample.txt", options=Options(workers_per_node=2))
for score, line in text.filter(str.strip).map_batches(similarities, size=64).top(3):
    print(f"{score:.2f}  {line}")
