"""What the two jobs on documents share: the filter, and reading, writing and comparing shards."""

from __future__ import annotations

import gzip
import hashlib
import json
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

Row = dict[str, Any]


class Codecs(NamedTuple):
    """How a program by hand reads and writes gzip and JSON."""

    decompress: Callable[[bytes], bytes]
    compress: Callable[[bytes], bytes]
    decode: Callable[[bytes], Row]
    encode: Callable[[Row], bytes]

    def read(self, path: Path) -> list[bytes]:
        return self.decompress(path.read_bytes()).splitlines()

    def write(self, path: Path, lines: list[bytes]) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(self.compress(b"\n".join([*lines, b""])))


def standard_codecs() -> Codecs:
    compress = partial(gzip.compress, compresslevel=6)
    return Codecs(gzip.decompress, compress, json.loads, lambda row: json.dumps(row).encode())


def tuned_codecs() -> Codecs:
    import msgspec
    from isal import igzip

    return Codecs(igzip.decompress, igzip.compress, msgspec.json.decode, msgspec.json.encode)


def judge(doc: Row) -> tuple[str, float]:
    """Return "kept" or the reason to reject the document, and its share of different words."""
    words = doc["text"].lower().split()
    if len(words) < 20:
        return "short", 0.0
    score = len(set(words)) / len(words)
    if sum(map(str.isalpha, words)) < 0.6 * len(words):
        return "symbols", score
    return "repetitive" if score < 0.3 else "kept", score


def digest_of_shards(folder: Path, counts: Mapping[str, int]) -> str:
    """Return a digest of the counts, and of the rows of each partition in their order. A row need
    not repeat the column that its folder names."""
    digest = hashlib.sha256(repr(sorted(counts.items())).encode())
    paths = sorted(folder.glob("*=*/part-*.jsonl.gz"))
    if not paths:
        raise FileNotFoundError(f"{folder} has no shards")
    codecs = tuned_codecs()
    for path in paths:
        column, _, value = path.parent.name.partition("=")
        for line in codecs.read(path):
            digest.update(codecs.encode({column: value, **codecs.decode(line)}))
    return digest.hexdigest()[:16]
