"""The jobs of the suite as lazy queries of Polars, which calls no Python function."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import polars as pl
from polars import col

from suite.functions import FIRST_RANK, KEY_LENGTH, RANK_STEPS, SERVER_ERROR, SESSION_GAP_S, TOP

WORDS = col("line").str.split(" ")


def words(lines: Any) -> Any:
    return lines.select(WORDS.explode()).group_by("line").len()


def pairs(lines: Any) -> Any:
    sides = lines.select(a=WORDS.list.head(WORDS.list.len() - 1), b=WORDS.list.slice(1))
    return sides.explode("a", "b").group_by("a", "b").len()


def index(lines: Any) -> Any:
    documents = lines.select(col("key").cast(int), word=col("value").str.split(" ").list.unique())
    return documents.explode("word").group_by("word").agg(col("key").sort())


def search(lines: Any) -> Any:
    return lines.filter(col("line").str.contains(SERVER_ERROR.pattern)).group_by("line").len()


def customers(rows: Any) -> Any:
    return rows.group_by("day").agg(col("customer").n_unique())


def prices(rows: Any) -> Any:
    return rows.group_by("city").agg(col("price").sum())


def figures(rows: Any) -> Any:
    cities = rows.group_by("city").agg(
        count=pl.len(), items=col("quantity").sum(), mean=col("price").mean()
    )
    return cities.select("city", pl.struct("count", "items", "mean"))


def sizes(lines: Any) -> Any:
    fields = lines.select(page=WORDS.list.get(6), size=WORDS.list.get(9).cast(int))
    return fields.group_by("page").sum()


def page_rank(lines: Any) -> Any:
    pages = lines.select(page=WORDS.list.first(), target=WORDS.list.slice(1)).collect()
    links = pages.with_columns(degree=col("target").list.len()).explode("target")
    ranks = pages.select("page", rank=pl.lit(FIRST_RANK, pl.Int64))
    for _ in range(RANK_STEPS):
        shares = links.join(ranks, on="page").group_by(col("target").alias("page"))
        totals = shares.agg(total=(col("rank") // col("degree")).sum())
        rank = (15 * FIRST_RANK + 85 * col("total").fill_null(0)) // 100
        ranks = ranks.join(totals, on="page", how="left").select("page", rank=rank)
    return ranks.lazy()


QUERIES: dict[str, Callable[[Any], Any]] = {
    "words": words,
    "pairs": pairs,
    "index": index,
    "values": lambda rows: rows.group_by("key").agg(col("value").sort().get(pl.len() // 2)),
    "search": search,
    "pagerank": page_rank,
    "revenue": lambda rows: rows.group_by("city", "product").agg(
        (col("quantity") * col("price")).sum()
    ),
    "customers": customers,
    "int-keys": lambda rows: rows.group_by("customer").agg(col("quantity").sum()),
    "date-keys": lambda rows: rows.group_by(col("day").str.to_date()).agg(col("quantity").sum()),
    "combiner": lambda rows: rows.group_by("product").agg(col("price").mean()),
    "top": lambda rows: rows.group_by("city").agg(
        pl.struct("price", "id").top_k(TOP).sort(descending=True)
    ),
    "sessions": lambda rows: rows.group_by("user").agg(
        (col("time").sort().diff() > SESSION_GAP_S).sum() + 1
    ),
    "latest": lambda rows: (
        rows.with_columns(event=pl.struct(pl.all()))
        .group_by("user")
        .agg(col("event").get(col("time").arg_max()))
    ),
    "parquet": lambda rows: (
        rows.filter(col("price") > 20).group_by("city").agg(col("quantity").sum())
    ),
    "ready-words": words,
    "ready-search": search,
    "ready-log": sizes,
    "ready-sum": prices,
    "ready-two-keys": lambda rows: rows.group_by("city", "product").agg(col("quantity").sum()),
    "ready-summary": lambda rows: (
        rows.group_by("city")
        .agg(count=pl.len(), mean=col("price").mean(), max=col("price").max())
        .select("city", pl.struct("count", "mean", "max"))
    ),
    "ready-distinct": customers,
    "ready-json": lambda rows: rows.group_by("page").agg(col("duration").mean()),
    "ready-parquet": prices,
    "aggregate-csv": figures,
    "aggregate-parquet": figures,
}
"""The last column is the result, and the others are the key."""


def scan(name: str, path: Path) -> Any:
    if path.suffix == ".parquet":
        return pl.scan_parquet(path)
    if path.suffix == ".jsonl":
        return pl.scan_ndjson(path)
    if path.suffix == ".csv":
        return pl.scan_csv(path)
    names = ("key", "value") if name in ("index", "values") else ("line",)
    return pl.scan_csv(
        path / "*" if path.is_dir() else path,
        has_header=False,
        separator="\t",
        quote_char=None,
        schema=dict.fromkeys(names, pl.String),
    )


def run(name: str, path: Path, output: Path) -> dict[Any, Any] | None:
    if name == "sort":
        output.mkdir()
        records = scan(name, path).sort(col("line").str.head(KEY_LENGTH))
        records.sink_csv(output / "part-0.txt", include_header=False, quote_style="never")
        return None
    *keys, results = (column.to_list() for column in QUERIES[name](scan(name, path)).collect())
    if name == "top":
        results = [[tuple(order.values()) for order in orders] for orders in results]
    return dict(zip(keys[0] if len(keys) == 1 else zip(*keys, strict=True), results, strict=True))
