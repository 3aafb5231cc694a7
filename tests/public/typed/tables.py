"""Everyday programs on tables and words, which need no annotations or casts."""

import operator
from pathlib import Path

from map_reduce import Csv, Files, ServerInterface, maps, reducers

server = ServerInterface()


def paths_give_rows_or_lines() -> None:
    for row in server.read("x.parquet").filter(lambda row: row["a"] > 1):
        print(row["a"])
    print(server.read(Path("x.parquet")).take(1)[0]["a"])
    print(server.read([Path("x.xlsx")]).map(lambda row: row.get("a")).collect())
    print(server.read("x.txt").map(str.upper).filter(lambda line: line.startswith("A")).count())
    server.read(Files("x.txt")).map(lambda line: line["a"])  # wrong


def schemas() -> None:
    rows = server.read(Csv("x.csv"))
    for name in rows.schema():
        print(name.upper())
    for name, kind in rows.schema().items():
        print(name, kind)
    if (schema := rows.schema()) is not None:
        print(schema["a"])
    rows.schema()[0]  # wrong


def word_counts() -> None:
    words = server.read(Files("x.txt")).flat_map(lambda line: line.split())
    counts = words.map(lambda word: (word, 1)).fold_by_key(lambda a, b: a + b)
    for word, count in counts.top(3, key=lambda pair: pair[1]):
        print(word.upper(), count + 1)
    print(dict(words.map(lambda word: (word, 1)).fold_by_key(operator.add)))
    lines = server.read("x.txt")
    ones = lines.flat_map(str.split).map(lambda word: (word, 1))
    print(ones.fold_by_key(lambda a, b: a + b).sort(1).collect())
    print(ones.fold_by_key(max).map_values(lambda count: count / 2).collect())
    print(lines.flat_map(lambda line: [(line, 1)]).fold_by_key(lambda a, b: a + b).collect())
    print(lines.flat_map(maps.words).fold_by_key(lambda a, b: a + b).collect())
    print(words.map(lambda word: 1).reduce(lambda a, b: a + b) + 1)
    print(ones.reduce_by_key(lambda word, values: sum(values)).collect())


def groups() -> None:
    rows = server.read(Csv("x.csv", types="infer"))
    print(rows.map_groups("city", lambda group: group[:2]).take(1)[0]["amount"])
    print(rows.group_by("city").map_values(len).top(3, key=1))
    print(rows.aggregate("city", total=("amount", reducers.sum)).collect()[0]["total"])
    rows.sort("amount", ascending=False)  # wrong
