"""Filter with counts, remove exact and near copies, shuffle, split, and save.

    python benchmarks/run.py speed/contenders/corpus/deduplicate CONTENDER FOLDER

The pipeline follows docs/guides/prepare-a-corpus.md, and reads the shards twice. The program by
hand reads them once, keeps all lines in the memory of the parent, and does not encode them again.
"""

from __future__ import annotations

import collections
import gc
import sys
import zlib
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from hashlib import blake2b
from pathlib import Path

import numpy as np

from lib import measure
from speed.contenders.corpus import shards
from speed.contenders.corpus.shards import Codecs, Row
from speed.contenders.pipeline_jobs import open_pool, open_server

SHINGLE_WORDS = 5
BANDS, BAND_HASHES = 14, 8
TEST_SHARE = 0.05
SHARD_ROWS = 2000

RANDOM = np.random.default_rng(1)
WORD_FACTORS = RANDOM.integers(2**32, size=SHINGLE_WORDS, dtype=np.uint32) | 1
HASH_FACTORS = RANDOM.integers(2**32, size=(BANDS * BAND_HASHES, 1), dtype=np.uint32) | 1
BAND_FACTORS = RANDOM.integers(2**64, size=(BANDS, BAND_HASHES), dtype=np.uint64) | 1

OUTPUT: dict[Path, list[bytes]] = {}
"""The lines of each file of the program by hand, which its second pool inherits."""


def sign(doc: Row) -> Row:
    """Return a digest for exact copies, and a number for each band of the MinHash signature. The
    document must have at least one shingle."""
    words = doc["text"].lower().encode().split()
    hashes = np.fromiter(map(zlib.crc32, words), np.uint32, len(words))
    shingles = np.correlate(hashes, WORD_FACTORS)
    lowest = (HASH_FACTORS * shingles).min(axis=1).reshape(BANDS, BAND_HASHES)
    return {
        "id": doc["id"],
        "digest": blake2b(b" ".join(words), digest_size=16).digest(),
        "bands": ((lowest * BAND_FACTORS).sum(axis=1) >> 1).tolist(),
    }


def find_copies(buckets: Iterable[list[int]]) -> set[int]:
    """Return all ids but the smallest of each connected component."""
    parent: dict[int, int] = {}

    def root(node: int) -> int:
        while (above := parent.get(node)) is not None:
            parent[node] = parent.get(above, above)
            node = parent[node]
        return node

    for ids in buckets:
        survivor, *others = sorted(set(map(root, ids)))
        parent.update(dict.fromkeys(others, survivor))
    return set(parent)


def draw(purpose: str, doc: Row) -> float:
    digest = blake2b(f"1 {purpose} {doc['id']}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") / 2**64


def split_of(doc: Row) -> str:
    return "test" if draw("split", doc) < TEST_SHARE else "train"


def sign_shard(make_codecs: Callable[[], Codecs], path: Path) -> tuple[list[str], list[Row]]:
    """Return all verdicts, and the signature and the line of each kept document."""
    codecs = make_codecs()
    verdicts, rows = [], []
    for line in codecs.read(path):
        doc = codecs.decode(line)
        verdicts.append(shards.judge(doc)[0])
        if verdicts[-1] == "kept":
            rows.append({**sign(doc), "line": line})
    return verdicts, rows


def write_shard(make_codecs: Callable[[], Codecs], path: Path) -> None:
    make_codecs().write(path, OUTPUT[path])


def by_hand(make_codecs: Callable[[], Codecs], folder: Path) -> Mapping[str, int]:
    gc.disable()
    counts: collections.Counter[str] = collections.Counter()
    firsts: dict[bytes, Row] = {}
    owners: dict[int, int] = {}
    pairs = []
    with open_pool() as pool:
        paths = sorted(folder.glob("*.gz"))
        for verdicts, rows in pool.imap(partial(sign_shard, make_codecs), paths):
            counts.update(verdicts)
            for row in rows:
                if firsts.setdefault(row["digest"], row) is row:
                    ids = {owners.setdefault(band, row["id"]) for band in row["bands"]}
                    pairs += [[other, row["id"]] for other in ids if other != row["id"]]
    copies = find_copies(pairs)
    splits = collections.defaultdict(list)
    for row in sorted(firsts.values(), key=partial(draw, "order")):
        if row["id"] not in copies:
            splits[split_of(row)].append(row["line"])
    for split, lines in splits.items():
        for start in range(0, len(lines), SHARD_ROWS):
            path = folder / "out" / f"split={split}" / f"part-{start:09}.jsonl.gz"
            OUTPUT[path] = lines[start : start + SHARD_ROWS]
    with open_pool() as pool:
        pool.map(partial(write_shard, make_codecs), OUTPUT, chunksize=1)
    return {**counts, "near copies": len(copies)}


def with_pipeline(folder: Path) -> Mapping[str, int]:
    from map_reduce import JsonLines, counter, reducers

    def is_kept(doc: Row) -> bool:
        verdict = shards.judge(doc)[0]
        counter(verdict).add()
        return verdict == "kept"

    with open_server() as server:
        docs = server.read(JsonLines(folder / "*.gz"))
        signatures = docs.filter(is_kept).map(sign).distinct("digest").persist()
        bands = signatures.flat_map(lambda row: [(band, row["id"]) for band in row["bands"]])
        buckets = bands.reduce_by_key(reducers.collect).filter(lambda pair: len(pair[1]) > 1)
        run = buckets.start()
        copies = find_copies(ids for _, ids in run)
        survivors = signatures.select("id").filter(lambda row: row["id"] not in copies)
        shuffled = docs.join(survivors, on="id", how="semi").sort(partial(draw, "order"))
        corpus = shuffled.assign(split=split_of)
        corpus.save(folder / "out", "jsonl.gz", partition_by="split", rows_per_file=SHARD_ROWS)
        return {**run.counters, "near copies": len(copies)}


CONTENDERS: dict[str, Callable[[Path], Mapping[str, int]]] = {
    "by hand": partial(by_hand, shards.tuned_codecs),
    "standard library": partial(by_hand, shards.standard_codecs),
    "pipeline": with_pipeline,
}

if __name__ == "__main__":
    contender, data = sys.argv[1:]
    counted = CONTENDERS[contender](Path(data))
    measure.report_digest(partial(shards.digest_of_shards, Path(data, "out"), counted))
