"""The script of ``cluster/traffic``: one job, with map-reduce or with Spark's RDDs.

Its arguments are the engine, the cluster's address, its slots, the job and the input's folder.
It writes ``answer.json``. Engines are imported late, since each interpreter has only one of them.
"""

from __future__ import annotations

import json
import operator
import sys
import time
import zlib
from pathlib import Path
from typing import Any

RETURNED = "returned"
ROUNDS = 10
FIRST_RANK = 1_000_000
"""Ranks are whole numbers, so that they do not depend on the order in which shares are added."""

ITEMS = 200
LOOPS = (range(ITEMS // 2), range(ITEMS // 2, ITEMS))
PREDICTION_S = 0.1


def parse_links(line: str) -> tuple[int, list[int]]:
    page, *links = map(int, line.split())
    return page, links


def share_out(links: list[int], rank: int) -> list[tuple[int, int]]:
    return [(link, rank // len(links)) for link in links]


def damp(pair: tuple[Any, Any]) -> tuple[Any, Any]:
    page, shares = pair
    return page, (15 * FIRST_RANK + 85 * shares) // 100


def hash_rank(pair: tuple[int, int]) -> int:
    return zlib.crc32(b"%d %d" % pair)


def predict(model: Any, item: int) -> int:
    time.sleep(PREDICTION_S)  # so that all nodes take part
    return zlib.crc32(bytes(model[item::ITEMS]))


class WithMapReduce:
    def __init__(self, address: str, folder: Path) -> None:
        from map_reduce import ServerInterface

        self.client = ServerInterface(address, progress=False)
        self.folder = folder

    def table(self, name: str) -> Any:
        from map_reduce import Csv

        return self.client.read(Csv(self.folder / name))

    def sort(self) -> None:
        self.table("orders.csv").sort("customer").save(self.folder / "saved", format="csv")

    def join(self) -> list[list[Any]]:
        from map_reduce import reducers

        # All rows have a match. But an outer join is shuffled at any size, and never broadcast.
        customers = self.table("customers.csv")
        joined = self.table("orders.csv").join(customers, "customer", "outer", merge=True)
        groups = joined.aggregate(
            "segment",
            cents=(lambda row: int(row["cents"]), reducers.sum),
            comment=("comment", reducers.max),
            address=("address", reducers.max),
        )
        return sorted(list(group.values()) for group in groups.collect())

    def distinct(self) -> None:
        lines = self.client.read(self.folder / "orders.txt")
        lines.distinct().save(self.folder / "saved", format="text")

    def pagerank(self) -> int:
        from map_reduce import reducers

        links = self.client.read(self.folder / "links.txt").map(parse_links).persist()
        ranks = links.map(lambda pair: (pair[0], FIRST_RANK)).persist()
        for _ in range(ROUNDS):
            earlier = ranks
            shares = links.join(ranks, 0).flat_map(lambda both: share_out(both[0][1], both[1][1]))
            ranks = shares.reduce_by_key(reducers.sum).map(damp).persist()
            ranks.count()
            earlier.release()
        return int(ranks.map(hash_rank).reduce(operator.add))

    def count(self) -> int:
        return int(self.table("orders.csv").filter(lambda row: row["status"] == RETURNED).count())

    def upload(self) -> list[int]:
        others = self.table("orders.csv").filter(lambda row: row["status"] != RETURNED)
        return [self.count(), others.count()]

    def model(self) -> list[int]:
        import numpy as np

        model = np.fromfile(self.folder / "model.bin", np.uint8)
        answers: list[int] = []
        for items in LOOPS:
            answers += self.client.map(lambda item: predict(model, item), items)
        return answers


class WithSpark:
    """It has no ``upload``: Spark does not read a file that only the script has."""

    def __init__(self, address: str, folder: Path, slots: int) -> None:
        from pyspark import SparkConf, SparkContext

        settings = SparkConf().setAll(
            [
                ("spark.ui.enabled", "false"),
                # The job begins when all executors are there.
                ("spark.cores.max", str(slots)),
                ("spark.scheduler.minRegisteredResourcesRatio", "1"),
                ("spark.scheduler.maxRegisteredResourcesWaitingTime", "300s"),
            ]
        )
        self.client = SparkContext(f"spark://{address}", "traffic", conf=settings)
        self.folder = folder
        self.slots = slots

    def lines(self, name: str) -> Any:
        return self.client.textFile(str(self.folder / name), self.slots)

    def table(self, name: str) -> Any:
        rows = self.lines(name).map(lambda line: line.split(","))
        return rows.filter(lambda row: row[0] != "customer")

    def sort(self) -> None:
        rows = self.table("orders.csv").sortBy(lambda row: row[0])
        rows.map(",".join).saveAsTextFile(str(self.folder / "saved"))

    def join(self) -> list[list[Any]]:
        def by_segment(pair: Any) -> tuple[str, tuple[int, str, str]]:
            (cents, comment), (segment, address) = pair
            return segment, (cents, comment, address)

        orders = self.table("orders.csv").map(lambda row: (row[0], (int(row[5]), row[6])))
        customers = self.table("customers.csv").map(lambda row: (row[0], (row[1], row[4])))
        joined = orders.fullOuterJoin(customers, orders.getNumPartitions()).values().map(by_segment)
        groups = joined.reduceByKey(lambda a, b: (a[0] + b[0], max(a[1], b[1]), max(a[2], b[2])))
        return sorted([segment, *figures] for segment, figures in groups.collect())

    def distinct(self) -> None:
        self.lines("orders.txt").distinct().saveAsTextFile(str(self.folder / "saved"))

    def pagerank(self) -> int:
        links = self.lines("links.txt").map(parse_links).partitionBy(self.slots).cache()
        ranks = links.mapValues(lambda _: FIRST_RANK)
        for _ in range(ROUNDS):
            shares = links.join(ranks, self.slots).values().flatMap(lambda both: share_out(*both))
            sums = shares.reduceByKey(operator.add, self.slots)
            ranks = sums.map(damp, preservesPartitioning=True)
        return int(ranks.map(hash_rank).sum())

    def count(self) -> int:
        return int(self.table("orders.csv").filter(lambda row: row[4] == RETURNED).count())

    def model(self) -> list[int]:
        model = self.client.broadcast((self.folder / "model.bin").read_bytes())
        answers: list[int] = []
        for items in LOOPS:
            spread = self.client.parallelize(items, self.slots)
            answers += spread.map(lambda item: predict(model.value, item)).collect()
        return answers


def main(engine: str, address: str, slots: str, job: str, folder: str) -> None:
    jobs = (
        WithSpark(address, Path(folder), int(slots))
        if engine == "spark"
        else WithMapReduce(address, Path(folder))
    )
    with jobs.client:
        started_s = time.perf_counter()
        answer = getattr(jobs, job)()
        Path("answer.json").write_text(json.dumps([answer, time.perf_counter() - started_s]))


if __name__ == "__main__":
    main(*sys.argv[1:])
