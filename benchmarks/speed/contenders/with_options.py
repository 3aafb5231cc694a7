"""Join the items of TPC-H with another table, and add up their prices.

python with_options.py OPTION FOLDER SIDE

The side "file" is the table of orders. The side "list" is a list in the script.
"""

from __future__ import annotations

import sys
from datetime import date
from decimal import Decimal
from typing import Any

from lib import measure
from map_reduce import Options, Parquet, Pipeline, ServerInterface, reducers

OPTIONS = {
    "none": Options(),
    "on_bad_record": Options(on_bad_record="skip"),
    "cache": Options(cache=True),
    "seed": Options(seed=1),
}
SINCE = date(1997, 1, 1)
GROUPS = [{"l_linenumber": number, "group": f"group {number % 3}"} for number in range(1, 8)]


def sum_by_priority(items: Pipeline[Any], orders: Pipeline[Any]) -> dict[str, Decimal]:
    recent = items.filter(lambda item: item["l_shipdate"] >= SINCE)
    keyed = recent.join(orders, left_on="l_orderkey", right_on="o_orderkey", merge=True)
    totals = keyed.aggregate("o_orderpriority", total=("l_extendedprice", reducers.sum))
    return {row["o_orderpriority"]: row["total"] for row in totals.collect()}


def sum_by_group(items: Pipeline[Any], groups: Pipeline[Any]) -> dict[str, Decimal]:
    keyed = items.join(groups, on="l_linenumber", merge=True)
    totals = keyed.aggregate("group", total=("l_extendedprice", reducers.sum))
    return {row["group"]: row["total"] for row in totals.sort("group").collect()}


def main(option: str, folder: str, side: str) -> None:
    with ServerInterface("embedded", quiet=True) as server:
        items = server.read(Parquet(f"{folder}/lineitem.parquet"), options=OPTIONS[option])
        if side == "list":
            totals = sum_by_group(items, server.read(GROUPS))
        else:
            totals = sum_by_priority(items, server.read(Parquet(f"{folder}/orders.parquet")))
    measure.report({key: int(100 * total) for key, total in totals.items()})


if __name__ == "__main__":
    main(*sys.argv[1:])
