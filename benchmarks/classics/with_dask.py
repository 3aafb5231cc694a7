"""The programs with dask.bag, on its default scheduler, which is a pool of processes.

A bag can only be joined with data in memory, so each join first computes its smaller side.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable
from functools import partial
from operator import add, itemgetter
from pathlib import Path
from typing import Any

import dask.bag

from classics import functions
from lib import measure

# By default, the scheduler sends six tasks at a time, so one process would get all partitions.
dask.config.set(chunksize=1)

bag: Any = dask.bag
first = itemgetter(0)
second = itemgetter(1)


def lines(path: Path) -> Any:
    # Without a block size, the whole file would be a single partition. The size is rounded down,
    # because Dask also rounds the number of blocks down.
    block_bytes = max(1, path.stat().st_size // measure.processors())
    return bag.read_text(str(path), blocksize=block_bytes)


def reduce_by_key(pairs: Any, function: Callable[[Any, Any], Any]) -> Any:
    def merge(left: Any, right: Any) -> Any:
        return left[0], function(left[1], right[1])

    return pairs.foldby(first, merge).map(second)


def map_groups(pairs: Any, function: Callable[[Any], Any]) -> object:
    """Return the result of ``function`` for the values of each key."""
    groups = pairs.groupby(first, shuffle="tasks")
    return dict(groups.starmap(lambda key, group: (key, function(map(second, group)))).compute())


def frequent(items: Any) -> object:
    return dict(items.frequencies().filter(lambda pair: pair[1] >= functions.MIN_COUNT).compute())


def most_frequent_by_key(counters: Any, limit: int) -> object:
    totals = reduce_by_key(counters, functions.merge_counter)
    return dict(
        totals.starmap(lambda key, total: (key, functions.most_frequent(total, limit))).compute()
    )


def ranked_index(path: Path) -> object:
    return map_groups(lines(path).map(functions.postings).flatten(), partial(heapq.nlargest, 10))


def term_vectors(path: Path) -> object:
    return most_frequent_by_key(lines(path).map(functions.host_terms), 20)


def trigrams(path: Path) -> object:
    return frequent(lines(path).map(functions.trigrams).flatten())


def stripes(path: Path) -> object:
    return most_frequent_by_key(lines(path).map(functions.stripes).flatten(), 3)


def sessions(path: Path) -> object:
    visits = lines(path).map(functions.parse_visit)
    return map_groups(visits, lambda group: functions.summarize_sessions(sorted(group)))


def self_join(path: Path) -> object:
    purchases = lines(path).map(functions.parse_pair)
    pairs = purchases.join(purchases.compute(), first).starmap(lambda a, b: (a[1], b[1]))
    return frequent(pairs.filter(lambda items: items[0] < items[1]))


def triangles(path: Path) -> object:
    edges = lines(path).map(functions.parse_pair)
    groups = edges.groupby(first, shuffle="tasks")
    adjacency = groups.starmap(lambda node, group: (node, [*map(second, group)]))
    candidates = adjacency.map(functions.candidate_edges).flatten()
    return candidates.join(edges.compute(), lambda edge: edge).count().compute()


def components(path: Path) -> object:
    edges = lines(path).map(functions.both_directions).flatten().persist()
    labels = dict(edges.map(lambda edge: (edge[0], edge[0])).distinct().compute())
    while True:
        pairs = edges.join(list(labels.items()), first)
        offers = reduce_by_key(pairs.starmap(lambda label, edge: (edge[1], label[1])), min)
        updated = {node: min(label, labels[node]) for node, label in offers.compute()}
        if updated == labels:
            return dict(Counter(labels.values()))
        labels = updated


def k_means(path: Path) -> object:
    from classics import vectors

    points = lines(path).map(vectors.parse_point).persist()
    centers = vectors.initial_centers(path)
    for _ in range(vectors.ITERATIONS):
        members = points.map(partial(vectors.nearest, centers))
        weighted = members.starmap(lambda cluster, point: (cluster, (point, 1)))
        sums = reduce_by_key(weighted, lambda a, b: (a[0] + b[0], a[1] + b[1]))
        means = {cluster: total / count for cluster, (total, count) in sums.compute()}
        centers = vectors.stack_centers(means)
    return centers.tolist()


def block_matrices(path: Path) -> object:
    from classics import vectors

    files = bag.from_sequence(vectors.block_files(path, "a"), npartitions=measure.processors())
    right = [vectors.load_block(file) for file in vectors.block_files(path, "b")]
    pairs = files.map(vectors.load_block).join(right, first)
    products = pairs.starmap(lambda b, a: vectors.multiply(a[1], b[1]))
    return dict(reduce_by_key(products, add).map(vectors.block_norm).compute())


def naive_bayes(path: Path) -> object:
    counts = lines(path).map(functions.labeled_words).flatten().frequencies()
    model = functions.train(dict(counts.compute()))
    return dict(lines(path).map(partial(functions.classify, model)).frequencies().compute())


def tf_idf(path: Path) -> object:
    documents = lines(path).count().compute()
    terms = lines(path).map(functions.term_frequencies).flatten()
    pairs = terms.join(terms.map(first).frequencies().compute(), first)
    scores = pairs.starmap(
        lambda count, term: functions.score_term(term[0], term[1], count[1], documents)
    )
    # The shuffle would try to pickle the join's generator, so the scores are computed first.
    return map_groups(scores.persist(), partial(heapq.nlargest, 3))


def skewed_join(path: Path) -> object:
    users = lines(path / "users.txt").map(functions.parse_user).compute()
    pairs = lines(path / "clicks.txt").map(functions.parse_click).join(users, first)
    seconds = pairs.starmap(lambda user, click: (user[1][0], click[1][1]))
    return dict(reduce_by_key(seconds, add).compute())


large_skewed_join = skewed_join
