"""Add up the prices of some items of TPC-H by the priority of their orders.

python with_options.py OPTION FOLDER
"""

from __future__ import annotations

import sys
from datetime import date

from lib import measure
from map_reduce import Options, Parquet, ServerInterface, reducers

OPTIONS = {
    "none": Options(),
    "on_bad_record": Options(on_bad_record="skip"),
    "cache": Options(cache=True),
    "seed": Options(seed=1),
}
SINCE = date(1997, 1, 1)


def main(option: str, folder: str) -> None:
    with ServerInterface("embedded", quiet=True) as server:
        items = server.read(Parquet(f"{folder}/lineitem.parquet"), options=OPTIONS[option])
        orders = server.read(Parquet(f"{folder}/orders.parquet"))
        recent = items.filter(lambda item: item["l_shipdate"] >= SINCE)
        keyed = recent.join(orders, left_on="l_orderkey", right_on="o_orderkey", merge=True)
        totals = keyed.aggregate("o_orderpriority", total=("l_extendedprice", reducers.sum))
        rows = totals.collect()
    measure.report({row["o_orderpriority"]: int(100 * row["total"]) for row in rows})


if __name__ == "__main__":
    main(*sys.argv[1:])
