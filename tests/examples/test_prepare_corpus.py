"""The example ``prepare_corpus.py`` saves what a plain sequential program computes."""

import gzip
import json
import os
import shutil
import subprocess
import sys
import zlib
from hashlib import blake2b, shake_128
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

REPOSITORY = Path(__file__).parents[2]
SAMPLE = REPOSITORY / "examples/sample_corpus"


def words_of(doc):
    return doc["text"].lower().split()


def verdict_of(doc):
    words = words_of(doc)
    failed = {
        "short": len(words) < 20,
        "symbols": len([word for word in words if word.isalpha()]) < 0.6 * len(words),
        "repetitive": len(set(words)) < 0.3 * len(words),
    }
    return next((reason for reason in failed if failed[reason]), "kept")


def bands_of(doc):
    words = words_of(doc)
    shingles = [" ".join(words[n : n + 5]).encode() for n in range(len(words) - 4)]
    digests = [shake_128(shingle).digest(448) for shingle in shingles]
    lowest = [min(digest[n : n + 4][::-1] for digest in digests) for n in range(0, 448, 4)]
    return {(band, *lowest[band::14]) for band in range(14)}


def draw(doc):
    return int(blake2b(f"1 order {doc['id']}".encode(), digest_size=8).hexdigest(), 16) / 2**64


def sequential(docs):
    """Return the documents of each folder. The clusters are found by comparing all pairs."""
    folders = {}
    firsts = {}
    for doc in docs:
        verdict = verdict_of(doc)
        folders.setdefault(f"judged/verdict={verdict}", []).append({**doc, "verdict": verdict})
        if verdict == "kept":
            firsts.setdefault(tuple(words_of(doc)), doc)
    clusters = []
    for doc in firsts.values():
        bands, members = bands_of(doc), [doc]
        for cluster in [cluster for cluster in clusters if cluster[0] & bands]:
            clusters.remove(cluster)
            bands, members = bands | cluster[0], members + cluster[1]
        clusters.append((bands, members))
    survivors = [min(members, key=lambda doc: doc["id"]) for _, members in clusters]
    for doc in sorted(survivors, key=draw):
        split = "test" if zlib.crc32(str(doc["id"]).encode()) % 100 < 20 else "train"
        folders.setdefault(f"corpus/split={split}", []).append({**doc, "split": split})
    return folders


def rows_of(path):
    with (gzip.open if path.suffix == ".gz" else open)(path, "rt", encoding="utf-8") as lines:
        return [json.loads(line) for line in lines]


def run_and_compare(folder):
    """Run and verify the example. Return the corpus's document ids and the program's stderr."""
    done = subprocess.run(
        [sys.executable, REPOSITORY / "examples/prepare_corpus.py", "shards/*.jsonl"],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(REPOSITORY), "XDG_CACHE_HOME": str(folder / "cache")},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    saved = {}
    for path in sorted(folder.glob("out/*/*/*.jsonl.gz")):
        name = path.parent.relative_to(folder / "out").as_posix()
        saved.setdefault(name, []).extend(rows_of(path))
    docs = [doc for path in sorted(folder.glob("shards/*.jsonl")) for doc in rows_of(path)]
    assert saved == sequential(docs)
    *full, last = (len(rows_of(path)) for path in sorted(folder.glob("out/corpus/*=train/*.gz")))
    assert set(full) == {4}
    assert 0 < last <= 4
    corpus = saved["corpus/split=train"] + saved["corpus/split=test"]
    return {doc["id"] for doc in corpus}, done.stderr


@pytest.mark.slow
def test_new_shard_is_deduplicated_against_cached_shards(tmp_path):
    shutil.copytree(SAMPLE, tmp_path / "shards")
    (tmp_path / "shards/shard-2.jsonl").unlink()
    ids, _ = run_and_compare(tmp_path)
    assert {6, 12} <= ids

    shutil.copy(SAMPLE / "shard-2.jsonl", tmp_path / "shards")
    ids, messages = run_and_compare(tmp_path)
    assert ids & {6, 12, 22} == {6}, "22 is a near copy of both 6 and 12"
    assert "signatures: reused 2 of 3 files in whole chunks, but not 1 (new)" in messages
