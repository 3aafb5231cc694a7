"""Summarise the sales of each shop, as the groups of a pandas table."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pandas as pd

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run

SHOPS = 800
SALES_PER_SHOP = 2000


def summarise(sales: Any) -> dict[str, Any]:
    weekly = sales.set_index("day").sort_index()["amount"].resample("W").sum()
    return {
        "shop": int(sales["shop"].iloc[0]),
        "best month": float(weekly.rolling(4).mean().max()),
        "best products": sales.groupby("product")["amount"].sum().nlargest(3).index.tolist(),
    }


def loop(contender: str, scale: float) -> list[Any]:
    chance, shops = np.random.default_rng(1), math.ceil(SHOPS * scale)
    rows = shops * SALES_PER_SHOP
    sales = pd.DataFrame(
        {
            "shop": chance.integers(shops, size=rows),
            "day": np.datetime64("2024-01-01") + chance.integers(365, size=rows),
            "product": chance.integers(200, size=rows),
            "amount": chance.integers(1, 10_000, size=rows),
        }
    )
    with open_map(contender, chunksize=8) as parallel_map:
        return parallel_map(summarise, (group for _, group in sales.groupby("shop")))


if __name__ == "__main__":
    run(loop)
