"""Generates the images, the texts, the tokenizer and the models of the inference benchmark."""

from __future__ import annotations

import multiprocessing
import string
from functools import cache, partial
from pathlib import Path

import numpy

from lib.inputs import ensure

DISTINCT_IMAGES = 2003
"""The images repeat, so that all contenders read them from the page cache."""

TOKENS_MAX = 256


def ensure_table(folder: Path, work: str, count: int, *, has_files: bool) -> Path:
    """Return a Parquet file with the columns ``id`` and ``value``. A smaller one is its start.

    Args:
        has_files: whether to create the images and the model too. They are beside the table.
    """
    if has_files and work == "images":
        distinct = min(count, DISTINCT_IMAGES)
        with multiprocessing.Pool() as pool:
            pool.map(partial(_ensure_image, folder), range(distinct))
    if has_files:
        ensure(folder / f"model-of-{work}", partial(_write_model, folder, work))
        ensure(folder / "tokenizer.json", _write_tokenizer)
    return ensure(folder / f"{work}-{count}.parquet", partial(_write_table, folder, work, count))


def _write_table(folder: Path, work: str, count: int, path: Path) -> None:
    import pyarrow.parquet

    if work == "images":
        values = [str(_get_image_path(folder, at % DISTINCT_IMAGES)) for at in range(count)]
    else:
        values = _make_texts(count)
    pyarrow.parquet.write_table(pyarrow.table({"id": range(count), "value": values}), path)


def _get_image_path(folder: Path, number: int) -> Path:
    return folder / "images" / f"{number}.jpg"


def _ensure_image(folder: Path, number: int) -> None:
    ensure(_get_image_path(folder, number), partial(_write_image, number))


def _write_image(number: int, path: Path) -> None:
    """Write noise at three scales, which gives a file of the size of an ImageNet photograph."""
    from PIL import Image

    random = numpy.random.default_rng(number)
    pixels = numpy.zeros((375, 500, 3))
    for cells, weight in (4, 0.55), (40, 0.25), (300, 0.2):
        noise = Image.fromarray(random.integers(0, 256, (cells, cells, 3), "uint8"))
        pixels += weight * numpy.asarray(noise.resize((500, 375)))
    Image.fromarray(pixels.astype("uint8")).save(path, quality=95)


@cache
def _list_words() -> list[str]:
    random = numpy.random.default_rng(0)
    letters = [*string.ascii_lowercase]
    return sorted({"".join(random.choice(letters, random.integers(3, 9))) for _ in range(30_000)})


def _make_texts(count: int) -> list[str]:
    """Return texts whose lengths are log-normal, with about 74 tokens on average."""
    words = _list_words()
    stream = [words[at] for at in numpy.random.default_rng(1).integers(len(words), size=2_000_000)]
    starts = numpy.random.default_rng(2).integers(len(stream) - 400, size=count)
    lengths = numpy.random.default_rng(3).lognormal(4, 0.8, count).clip(3, 400).astype(int)
    return [" ".join(stream[at : at + size]) for at, size in zip(starts, lengths, strict=True)]


def _write_tokenizer(path: Path) -> None:
    from tokenizers import BertWordPieceTokenizer

    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *_list_words()]
    tokenizer = BertWordPieceTokenizer({token: number for number, token in enumerate(tokens)})
    tokenizer.enable_truncation(TOKENS_MAX)
    tokenizer.save(str(path))


def _write_model(folder: Path, work: str, path: Path) -> None:
    import torch
    import transformers

    transformers.logging.disable_progress_bar()
    torch.manual_seed(0)
    if work == "texts":
        sizes = {"hidden_size": 384, "num_hidden_layers": 6, "intermediate_size": 1536}
        transformers.BertModel(transformers.BertConfig(**sizes)).save_pretrained(path)
        return
    from inference.real import decode

    # Without statistics for its batch normalization, an untrained network overflows in float16.
    network = transformers.ResNetModel(transformers.ResNetConfig())
    images = numpy.stack([decode(str(_get_image_path(folder, number))) for number in range(8)])
    with torch.no_grad():
        for name, module in network.named_modules():
            module.momentum = 1.0
            # Weak residual branches keep it from amplifying rounding errors.
            if name.endswith("layer.2.normalization"):
                module.weight *= 0.2
        network(torch.from_numpy(images).permute(0, 3, 1, 2) / 64 - 2)
    network.save_pretrained(path)
