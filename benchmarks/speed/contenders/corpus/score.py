"""Score each document, and save the kept and the rejected in one pass.

python benchmarks/run.py speed/contenders/corpus/score CONTENDER FOLDER
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from lib import measure
from speed.contenders.corpus import shards
from speed.contenders.corpus.shards import Codecs, Row
from speed.contenders.pipeline_jobs import open_pool, open_server


def scored(doc: Row) -> Row:
    reason, score = shards.judge(doc)
    return {**doc, "score": score, "verdict": "kept" if reason == "kept" else "rejected"}


def score_shard(make_codecs: Callable[[], Codecs], path: Path) -> None:
    codecs = make_codecs()
    lines: dict[str, list[bytes]] = {"kept": [], "rejected": []}
    for doc in map(scored, map(codecs.decode, codecs.read(path))):
        lines[doc["verdict"]].append(codecs.encode(doc))
    for verdict, some in lines.items():
        codecs.write(path.parent / "out" / f"verdict={verdict}" / f"part-{path.name}", some)


def by_hand(make_codecs: Callable[[], Codecs], folder: Path) -> None:
    gc.disable()
    with open_pool() as pool:
        pool.map(partial(score_shard, make_codecs), sorted(folder.glob("*.gz")), chunksize=1)


def with_pipeline(folder: Path) -> None:
    from map_reduce import JsonLines

    with open_server() as server:
        docs = server.read(JsonLines(folder / "*.gz"))
        docs.map(scored).save(folder / "out", "jsonl.gz", partition_by="verdict")


CONTENDERS: dict[str, Callable[[Path], None]] = {
    "by hand": partial(by_hand, shards.tuned_codecs),
    "standard library": partial(by_hand, shards.standard_codecs),
    "pipeline": with_pipeline,
}

if __name__ == "__main__":
    contender, data = sys.argv[1:]
    CONTENDERS[contender](Path(data))
    measure.report_digest(partial(shards.digest_of_shards, Path(data, "out"), {}))
