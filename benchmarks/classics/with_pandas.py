"""The CSV jobs with pandas, which works on whole columns instead of calling a function per row."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import pandas as pd


def read_orders(path: Path) -> Any:
    orders = pd.read_csv(path, parse_dates=["day", "updated"])
    return orders.astype({"day": "date32[pyarrow]"})


def save_parquet(orders: Any) -> Path:
    folder = Path(tempfile.mkdtemp())
    orders.to_parquet(folder / "orders.parquet", index=False)
    return folder


def csv_to_parquet(path: Path) -> object:
    return save_parquet(read_orders(path))


def csv_map_parquet(path: Path) -> object:
    orders = read_orders(path)
    return save_parquet(orders.assign(total=orders["quantity"] * orders["price"]))


def latest_rows(path: Path) -> object:
    orders = read_orders(path)
    latest = orders.loc[orders.groupby("customer")["updated"].idxmax()]
    return {row["customer"]: row for row in latest.to_dict("records")}
