"""Make the seeded input of ``speed/corpus``.

    python benchmarks/run.py lib/make_corpus documents FOLDER MEGABYTES
    python benchmarks/run.py lib/make_corpus images FOLDER NUMBER

Documents are in 16 shards of gzipped JSON lines, with about this size in all. Their words follow
Zipf's law. About 15 % fail a filter, 5 % are exact copies, and 10 % are near copies, often of
other copies. Images are PNG files of 128 by 128 pixels, and every hundredth is cut off.
"""

from __future__ import annotations

import gzip
import io
import json
import random
import string
import sys
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import numpy as np

SHARDS = 16
DOCUMENTS_PER_MEGABYTE = 870
VOCABULARY = 50_000
IMAGE_SIDE = 128


def make_texts() -> Iterator[str]:
    choose, draw = random.Random(1), np.random.default_rng(1)
    letters = string.ascii_lowercase
    lengths = (min(2 + rank.bit_length() // 2, 9) for rank in range(VOCABULARY))
    vocabulary = np.array(["".join(choose.choices(letters, k=k)) for k in lengths], dtype=object)

    def words(count: int) -> list[str]:
        return list(vocabulary[(VOCABULARY ** draw.random(count)).astype(int) - 1])

    earlier = [" ".join(words(300))]
    while True:
        kind = choose.random()
        if kind < 0.07:
            yield " ".join(words(choose.randrange(20)))
        elif kind < 0.11:
            yield " ".join(str(choose.randrange(10**6)) for _ in range(200))
        elif kind < 0.15:
            yield " ".join(words(10) * 30)
        elif kind < 0.20:
            yield choose.choice(earlier)
        else:
            if kind < 0.30:
                text = choose.choice(earlier).split()
                for word in words(1 + len(text) // 100):
                    text[choose.randrange(len(text))] = word
            else:
                text = words(50 + int(choose.expovariate(1 / 350)))
            earlier.append(" ".join(text))
            yield earlier[-1]


def write_documents(folder: Path, megabytes: float) -> None:
    texts = enumerate(make_texts())
    for shard in range(SHARDS):
        some = islice(texts, round(megabytes * DOCUMENTS_PER_MEGABYTE / SHARDS))
        docs = ({"id": n, "url": f"https://example.org/{n}", "text": text} for n, text in some)
        lines = "".join(json.dumps(doc) + "\n" for doc in docs)
        (folder / f"shard-{shard:02}.jsonl.gz").write_bytes(gzip.compress(lines.encode(), 6))


def write_images(folder: Path, count: float) -> None:
    from PIL import Image

    draw = np.random.default_rng(1)
    for number in range(round(count)):
        colours = Image.fromarray(draw.integers(256, size=(8, 8, 3), dtype=np.uint8))
        file = io.BytesIO()
        colours.resize((IMAGE_SIDE, IMAGE_SIDE)).save(file, "PNG", compress_level=1)
        data = file.getvalue()
        is_damaged = number % 100 == 57
        (folder / f"{number:06}.png").write_bytes(data[: len(data) // 2] if is_damaged else data)


if __name__ == "__main__":
    kind, place, size = sys.argv[1:]
    Path(place).mkdir(parents=True, exist_ok=True)
    {"documents": write_documents, "images": write_images}[kind](Path(place), float(size))
