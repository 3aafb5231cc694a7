"""Prepare a corpus for training: filter, deduplicate, shuffle, split, and save shards.

Run this from the root of the repository:
python examples/prepare_corpus.py ['SHARDS/*.jsonl.gz']

Each document needs a unique "id" and a "text". If you add a shard and run the program again, only
that shard's signatures are computed. docs/guides/prepare-a-corpus.md explains the steps.
"""

import struct
import sys
import zlib
from collections import Counter
from collections.abc import Iterable
from hashlib import blake2b, shake_128
from typing import Any

from map_reduce import Cache, JsonLines, Options, ServerInterface, counter, reducers

SHARDS = sys.argv[1] if len(sys.argv) > 1 else "examples/sample_corpus/*.jsonl"
SHINGLE_WORDS = 5
BANDS = 14
BAND_HASHES = 8
SEED = 1
TEST_PERCENT = 20
# This suits the small sample. A real corpus has many thousands of rows per shard.
SHARD_ROWS = 4

Row = dict[str, Any]


def verdict(doc: Row) -> str:
    """Return "kept", or the reason to reject the document."""
    words = doc["text"].lower().split()
    if len(words) < 20:
        return "short"
    if sum(map(str.isalpha, words)) < 0.6 * len(words):
        return "symbols"
    if len(set(words)) < 0.3 * len(words):
        return "repetitive"
    return "kept"


def count_verdict(doc: Row) -> Row:
    counter(doc["verdict"]).add()
    return doc


def sign(doc: Row) -> Row:
    """Return a digest to find exact duplicates, and MinHash bands to find near-duplicates."""
    words = doc["text"].lower().split()
    starts = range(max(1, len(words) - SHINGLE_WORDS + 1))
    shingles = {" ".join(words[start : start + SHINGLE_WORDS]) for start in starts}
    layout = struct.Struct(f"<{BANDS * BAND_HASHES}I")
    hashes = [layout.unpack(shake_128(each.encode()).digest(layout.size)) for each in shingles]
    lowest = [min(column) for column in zip(*hashes, strict=True)]
    return {
        "id": doc["id"],
        "digest": blake2b(" ".join(words).encode(), digest_size=16).digest(),
        "bands": [(band, *lowest[band::BANDS]) for band in range(BANDS)],
    }


def find_copies(buckets: Iterable[list[Any]]) -> set[Any]:
    """Return all ids except the smallest in each connected component, using union-find."""
    parent: dict[Any, Any] = {}

    def root(node: Any) -> Any:
        while node in parent:
            # Compress the path, to speed up later lookups.
            parent[node] = parent.get(parent[node], parent[node])
            node = parent[node]
        return node

    for ids in buckets:
        survivor, *others = sorted({root(node) for node in ids})
        parent.update(dict.fromkeys(others, survivor))
    return set(parent)


def draw(doc: Row) -> bytes:
    """Return a pseudo-random sort key that depends only on the seed and the id."""
    return blake2b(f"{SEED} order {doc['id']}".encode(), digest_size=8).digest()


def choose_split(doc: Row) -> str:
    """Return the document's split, which depends only on its id."""
    return "test" if zlib.crc32(str(doc["id"]).encode()) % 100 < TEST_PERCENT else "train"


server = ServerInterface()
# Each function's result depends only on its item, so slow calls can be cached by item.
docs = server.read(JsonLines(SHARDS), options=Options(cache=Cache(per_item=True)))
judged = docs.assign(verdict=verdict)
kept = judged.filter(lambda doc: doc["verdict"] == "kept")

# One pass saves the kept and the rejected documents, with a folder for each verdict.
judging = judged.map(count_verdict).start(save_as="jsonl.gz", partition_by="verdict")
judging.save("out/judged", mode="overwrite")
print("verdicts:", dict(sorted(judging.counters.items())))

# Computing signatures is the slow step. Later runs reuse it for unchanged shards and documents.
signing = kept.map(sign).start()
signatures = server.read(signing).distinct("digest").persist()
bands = signatures.flat_map(lambda row: [(band, row["id"]) for band in row["bands"]])
buckets = bands.reduce_by_key(reducers.collect).filter(lambda pair: len(pair[1]) > 1)
copies = find_copies(ids for _, ids in buckets)
print("signatures:", signing.report.cache, file=sys.stderr)
print("near copies:", len(copies))

survivors = signatures.select("id").filter(lambda row: row["id"] not in copies)
shuffled = docs.join(survivors, on="id", how="semi").sort(draw)
corpus = shuffled.assign(split=choose_split)
paths = corpus.start().save(
    "out/corpus", "jsonl.gz", partition_by="split", rows_per_file=SHARD_ROWS, mode="overwrite"
)
signatures.release()
signing.release()
print("shards:", dict(Counter(path.parent.name for path in sorted(paths))))
