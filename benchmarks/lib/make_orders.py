"""Make the tables that ``speed/pipelines`` reads. The same sizes give the same bytes.

python benchmarks/run.py lib/make_orders events FOLDER MEGABYTES    events.jsonl
python benchmarks/run.py lib/make_orders orders FOLDER ROWS         orders.csv, customers.csv
"""

from __future__ import annotations

import json
import random
import sys
from pathlib import Path

EVENTS_OF_BLOCK = 20_000
ORDERS_PER_CUSTOMER = 5
COUNTRIES = [f"country {number:02}" for number in range(50)]


def write_events(folder: Path, megabytes: int) -> None:
    """Write the same events of about 180 bytes again and again. A tenth have no address."""
    chance = random.Random(1)
    events = (
        {
            "id": number,
            "time": f"2024-05-{chance.randint(1, 28):02}T{chance.randrange(24):02}:15:00",
            "email": f" User{chance.randrange(10**6)}@Example.org" if number % 10 else None,
            "country": chance.choice(COUNTRIES),
            "amount": f"{chance.randrange(100_000) / 100}",
            "note": "by post " * chance.randrange(10),
        }
        for number in range(EVENTS_OF_BLOCK)
    )
    block = "".join(json.dumps(event) + "\n" for event in events).encode()
    with open(folder / "events.jsonl", "wb") as file:
        file.writelines([block] * max(1, round(megabytes * 1e6 / len(block))))


def write_orders(folder: Path, rows: int) -> None:
    """Write orders, and their customers. One order in a hundred has an unknown customer.

    Amounts are multiples of a quarter, so their sum as floats is the same in any order.
    """
    chance, customers = random.Random(1), max(1, rows // ORDERS_PER_CUSTOMER)
    with open(folder / "customers.csv", "w", newline="") as file:
        file.write("customer_id,name,country\n")
        file.writelines(
            f"c{number},Customer {number},{chance.choice(COUNTRIES)}\n"
            for number in range(customers)
        )
    with open(folder / "orders.csv", "w", newline="") as file:
        file.write("order_id,customer_id,amount,status\n")
        file.writelines(
            f"{number},c{int(chance.random() * customers * 1.01)},"
            f"{int(chance.random() * 4000) / 4},{'paid' if number % 5 else 'open'}\n"
            for number in range(rows)
        )


if __name__ == "__main__":
    kind, folder_name, size = sys.argv[1:]
    {"events": write_events, "orders": write_orders}[kind](Path(folder_name), int(size))
