"""Add columns to the sales of each shop. Items and results are small frames of pandas."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pandas as pd

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run

SHOPS = 2500
SALES_PER_SHOP = 200


def add_trends(sales: Any) -> Any:
    sales = sales.sort_values("day", kind="stable")
    amounts = sales["amount"]
    return sales.assign(
        trend=amounts.rolling(7, min_periods=1).mean(),
        share=amounts / amounts.groupby(sales["product"]).transform("sum"),
    )


def loop(contender: str, scale: float) -> list[Any]:
    chance, shops = np.random.default_rng(1), math.ceil(SHOPS * scale)
    rows = shops * SALES_PER_SHOP
    products = np.array([f"product {number}" for number in range(20)], object)
    sales = pd.DataFrame(
        {
            "shop": chance.integers(shops, size=rows),
            "day": np.datetime64("2024-01-01") + chance.integers(365, size=rows),
            "product": chance.choice(products, size=rows),
            "amount": chance.integers(1, 10_000, size=rows),
        }
    )
    with open_map(contender, chunksize=20) as parallel_map:
        return parallel_map(add_trends, (group for _, group in sales.groupby("shop")))


if __name__ == "__main__":
    run(loop)
