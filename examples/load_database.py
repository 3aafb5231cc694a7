"""Load a CSV file into SQLite, then read a query in parallel and store a second table.

Each table gets all of its rows exactly once, or stays unchanged. This needs the extra ``sql``.
Run this from the root of the repository:
python examples/load_database.py
"""

import tempfile
from typing import Any

from map_reduce import Csv, ServerInterface, Sql, reducers


def add_tax(order: dict[str, Any]) -> dict[str, Any]:
    return {**order, "gross": round(order["amount"] * 1.22, 2)}


with tempfile.TemporaryDirectory() as folder, ServerInterface() as server:
    # For PostgreSQL, only the URL changes: "postgresql+psycopg://user@host/shop".
    url = f"sqlite:///{folder}/shop.db"

    orders = server.read(Csv("examples/sample_orders.csv", types="infer"))
    print(orders.to_sql(url, "orders"), "orders")

    # The workers read ranges of order_id.
    query = "select * from orders where date >= :start"
    recent = server.read(Sql(url, query, params={"start": "2026-03-05"}, split_by="order_id"))
    totals = recent.map(add_tax).aggregate("customer_id", gross=("gross", reducers.sum))
    print(totals.to_sql(url, "totals", mode="overwrite"), "customers")

    server.read(Sql(url, "select * from totals order by gross desc")).show()
