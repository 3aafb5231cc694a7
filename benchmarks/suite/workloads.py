"""The jobs of the suite: their inputs and their functions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from suite import functions as f

Reduce = Callable[[Any, list[Any]], Any]


class Workload(NamedTuple):
    """A job that all contenders do.

    Attributes:
        title: its row in the table.
        input: the name of a file or folder that ``make_data.py`` writes.
        combine: a combiner that both map-reduce and the program by hand use.
        columns: the columns to read from Parquet.
        ready_made: gets the modules ``maps`` and ``reducers``, and returns the functions that
            map-reduce uses in place of ``map`` and ``reduce``.
        is_exact: False if floats are added in another order by hand than by map-reduce.
        figures: gets the module ``reducers``, and returns the figures of an ``aggregate`` by city,
            which map-reduce runs in place of the job.
    """

    title: str
    input: str
    map: Callable[..., f.Pairs]
    reduce: Reduce
    combine: Reduce | None = None
    columns: list[str] | None = None
    ready_made: Callable[[Any, Any], tuple[Any, Any]] | None = None
    is_exact: bool = True
    figures: Callable[[Any], dict[str, Any]] | None = None

    @property
    def is_builtin(self) -> bool:
        """Whether map-reduce runs built-in functions instead of ``map`` and ``reduce``."""
        return bool(self.ready_made or self.figures)


def adding(title: str, input: str, map: Callable[..., f.Pairs], **options: Any) -> Workload:
    return Workload(title, input, map, f.total, f.total, **options)


def aggregating(title: str, input: str, columns: list[str] | None = None) -> Workload:
    def figures(reducers: Any) -> dict[str, Any]:
        return {
            "count": reducers.count,
            "items": ("quantity", reducers.sum),
            "mean": ("price", reducers.mean),
        }

    map, reduce = f.quantity_and_price, f.order_figures
    return Workload(title, input, map, reduce, columns=columns, is_exact=False, figures=figures)


WORKLOADS = {
    "words": adding("text: word count", "text.txt", f.words),
    "pairs": adding("text: pairs of words, tuples as keys", "short.txt", f.word_pairs),
    "index": Workload("text: inverted index of 64 files", "documents", f.postings, f.in_order),
    "sort": Workload("records: sort into files", "records.txt", f.key_and_rest, f.records),
    "values": Workload("records: the median by key", "values.txt", f.key_and_value, f.middle),
    "search": adding("log: matching lines", "web.log", f.server_errors),
    "pagerank": Workload("links: PageRank, 5 steps", "links.txt", f.rank_shares, f.rank, f.total),
    "revenue": Workload("CSV: revenue by city and product", "sales.csv", f.revenue, f.total),
    "customers": Workload(
        "CSV: distinct customers per day", "sales.csv", f.customer_of_day, f.count_different
    ),
    "int-keys": adding("CSV: items by customer, ints as keys", "sales.csv", f.items_of_customer),
    "date-keys": adding("CSV: items by day, dates as keys", "sales.csv", f.items_of_date),
    "combiner": Workload(
        "CSV: mean price, with a combiner",
        "sales.csv",
        f.price_and_one,
        f.mean_of_pairs,
        f.add_pairs,
        is_exact=False,
    ),
    "top": Workload(
        "CSV: top ten orders by city", "sales.csv", f.priced_order, f.largest, f.largest
    ),
    "sessions": Workload(
        "JSON lines: sessions, tuples as values", "events.jsonl", f.visit, f.count_sessions
    ),
    "latest": Workload(
        "JSON lines: latest event, dicts as values",
        "events.jsonl",
        f.event_of_user,
        f.latest,
        f.latest,
    ),
    "parquet": adding(
        "Parquet: filter and sum",
        "sales.parquet",
        f.large_orders,
        columns=["city", "quantity", "price"],
    ),
    "ready-words": adding(
        "text: word count",
        "text.txt",
        f.words,
        ready_made=lambda maps, reducers: (maps.words, reducers.sum),
    ),
    "ready-search": adding(
        "log: matching lines",
        "web.log",
        f.server_errors,
        ready_made=lambda maps, reducers: (maps.matches(f.SERVER_ERROR), reducers.sum),
    ),
    "ready-log": adding(
        "log: bytes by page",
        "web.log",
        f.size_of_page,
        ready_made=lambda maps, reducers: (maps.fields(7, number=10), reducers.sum),
    ),
    "ready-sum": adding(
        "CSV: sum of floats by city",
        "sales.csv",
        f.price_of_city,
        ready_made=lambda maps, reducers: (maps.fields("city", number="price"), reducers.sum),
        is_exact=False,
    ),
    "ready-two-keys": adding(
        "CSV: sum by two keys",
        "sales.csv",
        f.items_of_city_and_product,
        ready_made=lambda maps, reducers: (
            maps.fields(["city", "product"], number="quantity"),
            reducers.sum,
        ),
    ),
    "ready-summary": Workload(
        "CSV: count, mean and maximum",
        "sales.csv",
        f.price_of_city,
        f.summary,
        ready_made=lambda maps, reducers: (
            maps.fields("city", number="price"),
            {"count": reducers.count, "mean": reducers.mean, "max": reducers.max},
        ),
        is_exact=False,
    ),
    "ready-distinct": Workload(
        "CSV: distinct customers per day",
        "sales.csv",
        f.customer_of_day,
        f.count_different,
        ready_made=lambda maps, reducers: (
            maps.fields("day", value="customer"),
            reducers.count_distinct,
        ),
    ),
    "ready-json": Workload(
        "JSON lines: mean by page",
        "events.jsonl",
        f.duration_of_page,
        f.mean,
        ready_made=lambda maps, reducers: (maps.fields("page", number="duration"), reducers.mean),
    ),
    "ready-parquet": adding(
        "Parquet: sum of floats by city",
        "sales.parquet",
        f.price_of_city,
        columns=["city", "price"],
        ready_made=lambda maps, reducers: (maps.fields("city", number="price"), reducers.sum),
        is_exact=False,
    ),
    "aggregate-csv": aggregating("CSV with types: aggregate, three columns", "sales.csv"),
    "aggregate-parquet": aggregating(
        "Parquet: aggregate, three columns", "sales.parquet", ["city", "quantity", "price"]
    ),
}
