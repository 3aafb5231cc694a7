"""The user functions of the suite. map-reduce and the programs by hand call the same ones."""

from __future__ import annotations

import heapq
import re
from collections.abc import Mapping
from datetime import date
from itertools import chain, pairwise
from operator import itemgetter
from typing import Any

Row = dict[str, Any]
Pairs = list[tuple[Any, Any]]

SERVER_ERROR = re.compile(r'" 50[0-9] ')
KEY_LENGTH = 10
SESSION_GAP_S = 1800
TOP = 10
RANK_STEPS = 5
FIRST_RANK = 1_000_000
"""Ranks are ints, so that their sums are the same in any order."""


def total(key: Any, values: list[Any]) -> Any:
    return sum(values)


def words(number: int, line: str) -> Pairs:
    return [(word, 1) for word in line.split()]


def word_pairs(number: int, line: str) -> Pairs:
    return [(pair, 1) for pair in pairwise(line.split())]


def postings(number: int, line: str) -> Pairs:
    name, _, text = line.partition("\t")
    document = int(name)
    return [(word, document) for word in set(text.split())]


def in_order(key: Any, values: list[Any]) -> list[Any]:
    return sorted(values)


def key_and_rest(number: int, line: str) -> Pairs:
    return [(line[:KEY_LENGTH], line[KEY_LENGTH:])]


def records(key: str, rests: list[str]) -> list[str]:
    return [key + rest for rest in rests]


def key_and_value(number: int, line: str) -> Pairs:
    key, _, value = line.partition("\t")
    return [(key, value)]


def middle(key: str, values: list[str]) -> str:
    return sorted(values)[len(values) // 2]


def server_errors(number: int, line: str) -> Pairs:
    return [(line, 1)] if SERVER_ERROR.search(line) else []


def parse_links(line: str) -> tuple[str, list[str]]:
    page, *targets = line.split()
    return page, targets


def rank_shares(page: str, targets: list[str], ranks: Mapping[str, int]) -> Pairs:
    """Divide the rank of a page among its targets. A page without links to it gets a rank too."""
    share = ranks.get(page, FIRST_RANK) // len(targets)
    return [(page, 0), *[(target, share) for target in targets]]


def rank(page: str, shares: list[int]) -> int:
    return (15 * FIRST_RANK + 85 * sum(shares)) // 100


def revenue(number: int, row: Row) -> Pairs:
    return [((row["city"], row["product"]), int(row["quantity"]) * float(row["price"]))]


def customer_of_day(number: int, row: Row) -> Pairs:
    return [(row["day"], row["customer"])]


def count_different(key: Any, values: list[Any]) -> int:
    return len(set(values))


def items_of_customer(number: int, row: Row) -> Pairs:
    return [(int(row["customer"]), int(row["quantity"]))]


def items_of_date(number: int, row: Row) -> Pairs:
    return [(date.fromisoformat(row["day"]), int(row["quantity"]))]


def price_and_one(number: int, row: Row) -> Pairs:
    return [(row["product"], (float(row["price"]), 1))]


def add_pairs(key: str, pairs: list[tuple[float, int]]) -> tuple[float, int]:
    return sum(price for price, _ in pairs), sum(count for _, count in pairs)


def mean_of_pairs(key: str, pairs: list[tuple[float, int]]) -> float:
    prices, count = add_pairs(key, pairs)
    return prices / count


def priced_order(number: int, row: Row) -> Pairs:
    return [(row["city"], [(float(row["price"]), int(row["id"]))])]


def largest(key: str, lists: list[list[Any]]) -> list[Any]:
    """It gets lists and returns one, so it can be its own combiner."""
    return heapq.nlargest(TOP, chain.from_iterable(lists))


def large_orders(number: int, row: Row) -> Pairs:
    return [(row["city"], row["quantity"])] if row["price"] > 20 else []


def visit(number: int, event: Row) -> Pairs:
    return [(event["user"], (event["time"], event["page"]))]


def count_sessions(user: str, visits: list[tuple[int, str]]) -> int:
    times = [time for time, _ in sorted(visits)]
    return 1 + sum(later - earlier > SESSION_GAP_S for earlier, later in pairwise(times))


def event_of_user(number: int, event: Row) -> Pairs:
    return [(event["user"], event)]


def latest(user: str, events: list[Row]) -> Row:
    return max(events, key=itemgetter("time"))


def price_of_city(number: int, row: Row) -> Pairs:
    return [(row["city"], float(row["price"]))]


def items_of_city_and_product(number: int, row: Row) -> Pairs:
    return [((row["city"], row["product"]), int(row["quantity"]))]


def summary(key: str, prices: list[float]) -> dict[str, float]:
    return {"count": len(prices), "mean": sum(prices) / len(prices), "max": max(prices)}


def quantity_and_price(number: int, row: Row) -> Pairs:
    return [(row["city"], (int(row["quantity"]), float(row["price"])))]


def order_figures(key: str, orders: list[tuple[int, float]]) -> dict[str, float]:
    quantities, prices = zip(*orders, strict=True)
    return {"count": len(orders), "items": sum(quantities), "mean": sum(prices) / len(prices)}


def duration_of_page(number: int, event: Row) -> Pairs:
    return [(event["page"], event["duration"])]


def mean(key: str, values: list[int]) -> float:
    return sum(values) / len(values)


def size_of_page(number: int, line: str) -> Pairs:
    parts = line.split()
    return [(parts[6], int(parts[9]))]
