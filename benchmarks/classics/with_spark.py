"""The programs with the RDDs of PySpark, in local mode with one slot per processor."""

from __future__ import annotations

import contextlib
import heapq
import os
import sys
from collections.abc import Iterator
from functools import partial
from operator import add, iadd
from pathlib import Path
from typing import Any

from pyspark import SparkConf, SparkContext

from classics import functions
from lib import measure


@contextlib.contextmanager
def connect() -> Iterator[Any]:
    os.environ["PYSPARK_PYTHON"] = sys.executable
    settings = {
        "spark.master": f"local[{measure.processors()}]",
        "spark.ui.enabled": "false",
        "spark.driver.host": "127.0.0.1",
        "spark.driver.bindAddress": "127.0.0.1",
        "spark.driver.memory": "4g",
    }
    with SparkContext(conf=SparkConf().setAll(list(settings.items()))) as context:
        context.setLogLevel("ERROR")
        yield context


def lines(spark: Any, path: Path) -> Any:
    return spark.textFile(str(path), spark.defaultParallelism)


def count(items: Any) -> Any:
    return items.map(lambda item: (item, 1)).reduceByKey(add)


def frequent(counts: Any) -> object:
    return counts.filter(lambda pair: pair[1] >= functions.MIN_COUNT).collectAsMap()


def top_by_key(pairs: Any, limit: int) -> object:
    return pairs.groupByKey().mapValues(partial(heapq.nlargest, limit)).collectAsMap()


def most_frequent_by_key(counters: Any, limit: int) -> object:
    totals = counters.reduceByKey(functions.merge_counter)
    return totals.mapValues(partial(functions.most_frequent, limit=limit)).collectAsMap()


def ranked_index(spark: Any, path: Path) -> object:
    return top_by_key(lines(spark, path).flatMap(functions.postings), 10)


def term_vectors(spark: Any, path: Path) -> object:
    return most_frequent_by_key(lines(spark, path).map(functions.host_terms), 20)


def trigrams(spark: Any, path: Path) -> object:
    return frequent(count(lines(spark, path).flatMap(functions.trigrams)))


def stripes(spark: Any, path: Path) -> object:
    return most_frequent_by_key(lines(spark, path).flatMap(functions.stripes), 3)


def sessions(spark: Any, path: Path) -> object:
    visitors = lines(spark, path).map(functions.parse_visit).groupByKey()
    return visitors.mapValues(sorted).mapValues(functions.summarize_sessions).collectAsMap()


def self_join(spark: Any, path: Path) -> object:
    purchases = lines(spark, path).map(functions.parse_pair)
    pairs = purchases.join(purchases).values()
    return frequent(count(pairs.filter(lambda items: items[0] < items[1])))


def triangles(spark: Any, path: Path) -> object:
    edges = lines(spark, path).map(functions.parse_pair)
    candidates = edges.groupByKey().flatMap(functions.candidate_edges)
    return candidates.map(lambda edge: (edge, 1)).join(edges.map(lambda edge: (edge, 1))).count()


def components(spark: Any, path: Path) -> object:
    # Without a fixed number of partitions, each join and union would add more of them.
    partitions = spark.defaultParallelism
    edges = lines(spark, path).flatMap(functions.both_directions).cache()
    labels = edges.map(lambda edge: (edge[0], edge[0])).distinct().cache()
    previous_sum = None
    while True:
        offers = edges.join(labels, partitions).values()
        labels = offers.union(labels).reduceByKey(min, partitions).cache()
        label_sum = labels.values().sum()
        if label_sum == previous_sum:
            return dict(labels.values().countByValue())
        previous_sum = label_sum


def k_means(spark: Any, path: Path) -> object:
    from classics import vectors

    points = lines(spark, path).map(vectors.parse_point).cache()
    centers = vectors.initial_centers(path)
    for _ in range(vectors.ITERATIONS):
        members = points.map(partial(vectors.nearest, centers)).mapValues(lambda point: (point, 1))
        sums = members.reduceByKey(lambda a, b: (a[0] + b[0], a[1] + b[1]))
        means = sums.mapValues(lambda total: total[0] / total[1])
        centers = vectors.stack_centers(means.collectAsMap())
    return centers.tolist()


def block_matrices(spark: Any, path: Path) -> object:
    from classics import vectors

    left = spark.parallelize(vectors.block_files(path, "a")).map(vectors.load_block)
    right = spark.parallelize(vectors.block_files(path, "b")).map(vectors.load_block)
    products = left.join(right).map(lambda pair: vectors.multiply(*pair[1]))
    return products.reduceByKey(iadd).map(vectors.block_norm).collectAsMap()


def naive_bayes(spark: Any, path: Path) -> object:
    documents = lines(spark, path)
    counts = documents.flatMap(functions.labeled_words).countByValue()
    model = spark.broadcast(functions.train(counts))
    return dict(documents.map(lambda line: functions.classify(model.value, line)).countByValue())


def tf_idf(spark: Any, path: Path) -> object:
    documents = lines(spark, path).count()
    terms = lines(spark, path).flatMap(functions.term_frequencies)
    scores = terms.join(count(terms.keys())).map(
        lambda pair: functions.score_term(pair[0], pair[1][0], pair[1][1], documents)
    )
    return top_by_key(scores, 3)


def skewed_join(spark: Any, path: Path) -> object:
    users = lines(spark, path / "users.txt").map(functions.parse_user)
    clicks = lines(spark, path / "clicks.txt").map(functions.parse_click)
    seconds = clicks.join(users).values().map(lambda pair: (pair[1][0], pair[0][1]))
    return seconds.reduceByKey(add).collectAsMap()


large_skewed_join = skewed_join
