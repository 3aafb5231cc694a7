"""Four queries of TPC-H with a ``Pool`` of ``MR_SLOTS`` processes, for ``speed/cores``.

Each task reads one row group. Workers inherit the hash tables of a join through the fork.
"""

from __future__ import annotations

import gc
import heapq
import multiprocessing
import os
from collections import Counter
from collections.abc import Callable
from datetime import date
from functools import partial
from itertools import chain
from pathlib import Path

from pyarrow import parquet

from tpch import with_loops
from tpch.columns import read_rows
from tpch.with_loops import Rows, Tables, sums

_task: Callable[[Tables], Rows]  # inherited, so that it is not pickled


def run(number: int, folder: Path) -> Rows:
    gc.disable()
    return QUERIES[number](folder)


def scan(folder: Path, name: str, task: Callable[[Tables], Rows]) -> Rows:
    """Run a task on each row group of one table, and return the rows of all tasks."""
    global _task
    _task = task
    count = parquet.ParquetFile(folder / f"{name}.parquet").num_row_groups
    with multiprocessing.get_context("fork").Pool(min(count, int(os.environ["MR_SLOTS"]))) as pool:
        return [*chain.from_iterable(pool.imap(partial(_run_task, folder), range(count)))]


def _run_task(folder: Path, row_group: int) -> Rows:
    return _task(partial(read_rows, folder, row_groups=[row_group]))


def pricing_summary(folder: Path) -> Rows:
    groups: dict[tuple[str, str], Rows] = {}
    for key, totals in scan(folder, "lineitem", with_loops.sum_prices):
        groups.setdefault(key, []).append(totals)
    return with_loops.average_prices(
        [(key, [*map(sum, zip(*rows, strict=True))]) for key, rows in groups.items()]
    )


def shipping_priority(folder: Path) -> Rows:
    day = date(1995, 3, 15)
    segments = read_rows(folder, "customer", "c_custkey c_mktsegment")
    customers = {key for key, segment in segments if segment == "BUILDING"}

    def find_orders(table: Tables) -> Rows:
        rows = table("orders", "o_orderkey o_custkey o_orderdate o_shippriority")
        return [(row[0], row[2:]) for row in rows if row[2] < day and row[1] in customers]

    def find_revenues(table: Tables) -> Rows:
        lines = table("lineitem", "l_orderkey l_extendedprice l_discount l_shipdate")
        return [
            (order, price * (1 - discount))
            for order, price, discount, shipped in lines
            if shipped > day and order in orders
        ]

    orders: dict[int, tuple[date, int]] = dict(scan(folder, "orders", find_orders))
    revenues = sums()
    for order, revenue in scan(folder, "lineitem", find_revenues):
        revenues[order] += revenue
    rows = [(order, *orders[order], revenue) for order, revenue in revenues.items()]
    return heapq.nsmallest(10, rows, key=lambda row: (-row[3], row[1]))


def order_priority(folder: Path) -> Rows:
    start = date(1993, 7, 1)
    end = date(1993, 10, 1)

    def find_orders(table: Tables) -> Rows:
        rows = table("orders", "o_orderkey o_orderdate o_orderpriority")
        return [(key, priority) for key, ordered, priority in rows if start <= ordered < end]

    def find_late(table: Tables) -> Rows:
        lines = table("lineitem", "l_orderkey l_commitdate l_receiptdate")
        late = {order for order, due, received in lines if order in priorities and due < received}
        return [(order, priorities[order]) for order in late]

    priorities: dict[int, str] = dict(scan(folder, "orders", find_orders))
    return sorted(Counter(dict(scan(folder, "lineitem", find_late)).values()).items())


def revenue_change(folder: Path) -> Rows:
    return [(sum(change for (change,) in scan(folder, "lineitem", with_loops.revenue_change)),)]


QUERIES = {1: pricing_summary, 3: shipping_priority, 4: order_priority, 6: revenue_change}
