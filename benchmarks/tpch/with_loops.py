"""The queries of TPC-H as loops in one process, with dicts as hash tables: the baseline."""

from __future__ import annotations

import gc
import heapq
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from datetime import date
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

from tpch.columns import read_rows

Tables = Callable[[str, str], Iterator[tuple[Any, ...]]]
Rows = list[tuple[Any, ...]]


def run(number: int, folder: Path) -> Rows:
    gc.disable()  # the loops make no cycles
    try:
        return QUERIES[number](partial(read_rows, folder))
    finally:
        gc.enable()


def sums() -> defaultdict[Any, Any]:
    return defaultdict(int)


def nations_of(table: Tables, region: str) -> dict[int, str]:
    keys = {key for key, name in table("region", "r_regionkey r_name") if name == region}
    nations = table("nation", "n_nationkey n_name n_regionkey")
    return {key: name for key, name, region_key in nations if region_key in keys}


def nation_names(table: Tables) -> dict[int, str]:
    return dict(table("nation", "n_nationkey n_name"))


def nations_of_suppliers(table: Tables) -> dict[int, str]:
    names = nation_names(table)
    return {key: names[nation] for key, nation in table("supplier", "s_suppkey s_nationkey")}


def pricing_summary(table: Tables) -> Rows:
    return average_prices(sum_prices(table))


def sum_prices(table: Tables) -> Rows:
    last_day = date(1998, 9, 2)
    groups: defaultdict[Any, list[Any]] = defaultdict(lambda: [0] * 6)
    for flag, status, quantity, price, discount, tax, shipped in table(
        "lineitem",
        "l_returnflag l_linestatus l_quantity l_extendedprice l_discount l_tax l_shipdate",
    ):
        if shipped <= last_day:
            group, revenue = groups[flag, status], price * (1 - discount)
            group[0] += quantity
            group[1] += price
            group[2] += revenue
            group[3] += revenue * (1 + tax)
            group[4] += discount
            group[5] += 1
    return [*groups.items()]


def average_prices(groups: Rows) -> Rows:
    return [
        (*key, quantity, price, revenue, charge, quantity / n, price / n, discount / n, n)
        for key, (quantity, price, revenue, charge, discount, n) in sorted(groups)
    ]


def minimum_cost_supplier(table: Tables) -> Rows:
    nations = nations_of(table, "EUROPE")
    makers = {
        key: maker
        for key, maker, size, kind in table("part", "p_partkey p_mfgr p_size p_type")
        if size == 15 and kind.endswith("BRASS")
    }
    suppliers = {
        key: ((balance, name, nations[nation]), contact)
        for key, nation, balance, name, *contact in table(
            "supplier", "s_suppkey s_nationkey s_acctbal s_name s_address s_phone s_comment"
        )
        if nation in nations
    }
    offers = defaultdict(list)
    for part, supplier, cost in table("partsupp", "ps_partkey ps_suppkey ps_supplycost"):
        if part in makers and supplier in suppliers:
            offers[part].append((cost, supplier))
    rows = [
        (*suppliers[supplier][0], part, makers[part], *suppliers[supplier][1])
        for part, costs in offers.items()
        for cost, supplier in costs
        if cost == min(costs)[0]
    ]
    return sorted(rows, key=lambda row: (-row[0], row[2], row[1], row[3]))[:100]


def shipping_priority(table: Tables) -> Rows:
    day, revenues = date(1995, 3, 15), sums()
    segments = table("customer", "c_custkey c_mktsegment")
    customers = {key for key, segment in segments if segment == "BUILDING"}
    orders = {
        key: (ordered, priority)
        for key, customer, ordered, priority in table(
            "orders", "o_orderkey o_custkey o_orderdate o_shippriority"
        )
        if ordered < day and customer in customers
    }
    for order, price, discount, shipped in table(
        "lineitem", "l_orderkey l_extendedprice l_discount l_shipdate"
    ):
        if shipped > day and order in orders:
            revenues[order] += price * (1 - discount)
    rows = [(order, *orders[order], revenue) for order, revenue in revenues.items()]
    return heapq.nsmallest(10, rows, key=lambda row: (-row[3], row[1]))


def order_priority(table: Tables) -> Rows:
    start, end = date(1993, 7, 1), date(1993, 10, 1)
    priorities = {
        key: priority
        for key, ordered, priority in table("orders", "o_orderkey o_orderdate o_orderpriority")
        if start <= ordered < end
    }
    lines = table("lineitem", "l_orderkey l_commitdate l_receiptdate")
    late = {order for order, due, received in lines if order in priorities and due < received}
    return sorted(Counter(map(priorities.__getitem__, late)).items())


def local_supplier_volume(table: Tables) -> Rows:
    nations, revenues = nations_of(table, "ASIA"), sums()
    suppliers: dict[int, int] = dict(table("supplier", "s_suppkey s_nationkey"))
    homes = table("customer", "c_custkey c_nationkey")
    customers = {key: nation for key, nation in homes if nation in nations}
    orders = {
        key: customers[customer]
        for key, customer, ordered in table("orders", "o_orderkey o_custkey o_orderdate")
        if ordered.year == 1994 and customer in customers
    }
    for order, supplier, price, discount in table(
        "lineitem", "l_orderkey l_suppkey l_extendedprice l_discount"
    ):
        if order in orders and orders[order] == suppliers[supplier]:
            revenues[nations[orders[order]]] += price * (1 - discount)
    return sorted(revenues.items(), key=lambda row: -row[1])


def revenue_change(table: Tables) -> Rows:
    start, end, least, most = date(1994, 1, 1), date(1995, 1, 1), Decimal("0.05"), Decimal("0.07")
    changes = (
        price * discount
        for shipped, discount, quantity, price in table(
            "lineitem", "l_shipdate l_discount l_quantity l_extendedprice"
        )
        if start <= shipped < end and least <= discount <= most and quantity < 24
    )
    return [(sum(changes),)]


def volume_shipping(table: Tables) -> Rows:
    nations = {k: name for k, name in nation_names(table).items() if name in ("FRANCE", "GERMANY")}
    sellers, customers = (
        {key: nations[nation] for key, nation in rows if nation in nations}
        for rows in (
            table("supplier", "s_suppkey s_nationkey"),
            table("customer", "c_custkey c_nationkey"),
        )
    )
    orders, revenues = table("orders", "o_orderkey o_custkey"), sums()
    buyers = {key: customers[customer] for key, customer in orders if customer in customers}
    for order, supplier, shipped, price, discount in table(
        "lineitem", "l_orderkey l_suppkey l_shipdate l_extendedprice l_discount"
    ):
        if supplier in sellers and order in buyers and shipped.year in (1995, 1996):
            revenues[sellers[supplier], buyers[order], shipped.year] += price * (1 - discount)
    return [(*key, revenue) for key, revenue in sorted(revenues.items()) if key[0] != key[1]]


def market_share(table: Tables) -> Rows:
    nations, sellers = nations_of(table, "AMERICA"), nations_of_suppliers(table)
    kinds = table("part", "p_partkey p_type")
    parts = {key for key, kind in kinds if kind == "ECONOMY ANODIZED STEEL"}
    homes = table("customer", "c_custkey c_nationkey")
    customers = {key for key, nation in homes if nation in nations}
    years = {
        key: ordered.year
        for key, customer, ordered in table("orders", "o_orderkey o_custkey o_orderdate")
        if customer in customers and ordered.year in (1995, 1996)
    }
    brazil, total = sums(), sums()
    for order, part, supplier, price, discount in table(
        "lineitem", "l_orderkey l_partkey l_suppkey l_extendedprice l_discount"
    ):
        if part in parts and order in years:
            total[years[order]] += (revenue := price * (1 - discount))
            if sellers[supplier] == "BRAZIL":
                brazil[years[order]] += revenue
    return [(year, brazil[year] / total[year]) for year in sorted(total)]


def product_type_profit(table: Tables) -> Rows:
    sellers, profits = nations_of_suppliers(table), sums()
    parts = {key for key, name in table("part", "p_partkey p_name") if "green" in name}
    offers = table("partsupp", "ps_partkey ps_suppkey ps_supplycost")
    costs = {(part, supplier): cost for part, supplier, cost in offers if part in parts}
    days: dict[int, date] = dict(table("orders", "o_orderkey o_orderdate"))
    for order, part, supplier, quantity, price, discount in table(
        "lineitem", "l_orderkey l_partkey l_suppkey l_quantity l_extendedprice l_discount"
    ):
        if part in parts:
            profit = price * (1 - discount) - costs[part, supplier] * quantity
            profits[sellers[supplier], days[order].year] += profit
    return sorted(((*key, profit) for key, profit in profits.items()), key=lambda r: (r[0], -r[1]))


def returned_items(table: Tables) -> Rows:
    start, end, losses, nations = date(1993, 10, 1), date(1994, 1, 1), sums(), nation_names(table)
    buyers = {
        key: customer
        for key, customer, ordered in table("orders", "o_orderkey o_custkey o_orderdate")
        if start <= ordered < end
    }
    for order, flag, price, discount in table(
        "lineitem", "l_orderkey l_returnflag l_extendedprice l_discount"
    ):
        if flag == "R" and order in buyers:
            losses[buyers[order]] += price * (1 - discount)
    worst = dict(heapq.nsmallest(20, losses.items(), key=lambda row: (-row[1], row[0])))
    rows = [
        (key, name, worst[key], balance, nations[nation], address, phone, comment)
        for key, name, balance, nation, address, phone, comment in table(
            "customer", "c_custkey c_name c_acctbal c_nationkey c_address c_phone c_comment"
        )
        if key in worst
    ]
    return sorted(rows, key=lambda row: (-row[2], row[0]))


def important_stock(table: Tables) -> Rows:
    suppliers = {key for key, nation in nations_of_suppliers(table).items() if nation == "GERMANY"}
    stock = sums()
    for part, supplier, quantity, cost in table(
        "partsupp", "ps_partkey ps_suppkey ps_availqty ps_supplycost"
    ):
        if supplier in suppliers:
            stock[part] += cost * quantity
    least = sum(stock.values()) * Decimal("0.0001")
    return sorted((row for row in stock.items() if row[1] > least), key=lambda r: (-r[1], r[0]))


def shipping_modes(table: Tables) -> Rows:
    priorities = table("orders", "o_orderkey o_orderpriority")
    urgent = {key for key, priority in priorities if priority in ("1-URGENT", "2-HIGH")}
    counts = Counter(
        (mode, order in urgent)
        for order, mode, shipped, due, received in table(
            "lineitem", "l_orderkey l_shipmode l_shipdate l_commitdate l_receiptdate"
        )
        if mode in ("MAIL", "SHIP") and shipped < due < received and received.year == 1994
    )
    return [(mode, counts[mode, True], counts[mode, False]) for mode in ("MAIL", "SHIP")]


def customer_distribution(table: Tables) -> Rows:
    is_special = re.compile("special.*requests").search
    comments = table("orders", "o_custkey o_comment")
    orders = Counter(customer for customer, comment in comments if not is_special(comment))
    counts = Counter(orders[key] for (key,) in table("customer", "c_custkey"))
    return sorted(counts.items(), key=lambda row: row[::-1], reverse=True)


def promotion_effect(table: Tables) -> Rows:
    start, end, revenues = date(1995, 9, 1), date(1995, 10, 1), sums()
    promoted = {key for key, kind in table("part", "p_partkey p_type") if kind.startswith("PROMO")}
    for part, shipped, price, discount in table(
        "lineitem", "l_partkey l_shipdate l_extendedprice l_discount"
    ):
        if start <= shipped < end:
            revenues[part in promoted] += price * (1 - discount)
    return [(100 * revenues[True] / sum(revenues.values()),)]


def top_supplier(table: Tables) -> Rows:
    start, end, revenues = date(1996, 1, 1), date(1996, 4, 1), sums()
    for supplier, shipped, price, discount in table(
        "lineitem", "l_suppkey l_shipdate l_extendedprice l_discount"
    ):
        if start <= shipped < end:
            revenues[supplier] += price * (1 - discount)
    highest = max(revenues.values())
    suppliers = table("supplier", "s_suppkey s_name s_address s_phone")
    return sorted((*row, highest) for row in suppliers if revenues[row[0]] == highest)


def parts_and_suppliers(table: Tables) -> Rows:
    complaints, sizes = re.compile("Customer.*Complaints"), {49, 14, 23, 45, 19, 3, 36, 9}
    comments = table("supplier", "s_suppkey s_comment")
    blamed = {key for key, comment in comments if complaints.search(comment)}
    parts = {
        key: (brand, kind, size)
        for key, brand, kind, size in table("part", "p_partkey p_brand p_type p_size")
        if size in sizes and brand != "Brand#45" and not kind.startswith("MEDIUM POLISHED")
    }
    suppliers = defaultdict(set)
    for part, supplier in table("partsupp", "ps_partkey ps_suppkey"):
        if part in parts and supplier not in blamed:
            suppliers[parts[part]].add(supplier)
    rows = [(*key, len(group)) for key, group in suppliers.items()]
    return sorted(rows, key=lambda row: (-row[3], row))


def small_quantity_revenue(table: Tables) -> Rows:
    lines: dict[int, Rows] = {
        key: []
        for key, brand, container in table("part", "p_partkey p_brand p_container")
        if brand == "Brand#23" and container == "MED BOX"
    }
    for part, quantity, price in table("lineitem", "l_partkey l_quantity l_extendedprice"):
        if part in lines:
            lines[part].append((quantity, price))
    prices = []
    for group in filter(None, lines.values()):
        usual = sum(quantity for quantity, _ in group) / len(group)
        prices += [price for quantity, price in group if 5 * quantity < usual]
    return [(sum(prices) / 7 if prices else None,)]


def large_volume_customers(table: Tables) -> Rows:
    quantities = sums()
    names: dict[int, str] = dict(table("customer", "c_custkey c_name"))
    for order, quantity in table("lineitem", "l_orderkey l_quantity"):
        quantities[order] += quantity
    large = {order: quantity for order, quantity in quantities.items() if quantity > 300}
    rows = [
        (names[customer], customer, key, ordered, price, large[key])
        for key, customer, ordered, price in table(
            "orders", "o_orderkey o_custkey o_orderdate o_totalprice"
        )
        if key in large
    ]
    return sorted(rows, key=lambda row: (-row[4], row[3]))[:100]


def discounted_revenue(table: Tables) -> Rows:
    deals = {
        "Brand#12": (("SM CASE", "SM BOX", "SM PACK", "SM PKG"), 5, 1),
        "Brand#23": (("MED BAG", "MED BOX", "MED PKG", "MED PACK"), 10, 10),
        "Brand#34": (("LG CASE", "LG BOX", "LG PACK", "LG PKG"), 15, 20),
    }
    least = {
        key: deals[brand][2]
        for key, brand, container, size in table("part", "p_partkey p_brand p_container p_size")
        if brand in deals and container in deals[brand][0] and size <= deals[brand][1]
    }
    revenues = [
        price * (1 - discount)
        for part, quantity, price, discount, mode, instruction in table(
            "lineitem", "l_partkey l_quantity l_extendedprice l_discount l_shipmode l_shipinstruct"
        )
        if part in least
        and mode in ("AIR", "AIR REG")
        and instruction == "DELIVER IN PERSON"
        and least[part] <= quantity <= least[part] + 10
    ]
    return [(sum(revenues) if revenues else None,)]


def part_promotion(table: Tables) -> Rows:
    parts = {key for key, name in table("part", "p_partkey p_name") if name.startswith("forest")}
    shipped, nations = sums(), nation_names(table)
    for part, supplier, quantity, day in table(
        "lineitem", "l_partkey l_suppkey l_quantity l_shipdate"
    ):
        if part in parts and day.year == 1994:
            shipped[part, supplier] += quantity
    excess = {
        supplier
        for part, supplier, available in table("partsupp", "ps_partkey ps_suppkey ps_availqty")
        if part in parts and (part, supplier) in shipped and 2 * available > shipped[part, supplier]
    }
    return sorted(
        (name, address)
        for key, name, address, nation in table(
            "supplier", "s_suppkey s_name s_address s_nationkey"
        )
        if key in excess and nations[nation] == "CANADA"
    )


def suppliers_who_kept_orders_waiting(table: Tables) -> Rows:
    nations, suppliers, late = nation_names(table), defaultdict(set), defaultdict(list)
    finished = {key for key, status in table("orders", "o_orderkey o_orderstatus") if status == "F"}
    names = {
        key: name
        for key, name, nation in table("supplier", "s_suppkey s_name s_nationkey")
        if nations[nation] == "SAUDI ARABIA"
    }
    for order, supplier, due, received in table(
        "lineitem", "l_orderkey l_suppkey l_commitdate l_receiptdate"
    ):
        if order in finished:
            suppliers[order].add(supplier)
            if received > due:
                late[order].append(supplier)
    counts = sums()
    for order, lines in late.items():
        if lines[0] in names and len(suppliers[order]) > 1 and len(set(lines)) == 1:
            counts[names[lines[0]]] += len(lines)
    return sorted(counts.items(), key=lambda row: (-row[1], row[0]))[:100]


def sales_opportunity(table: Tables) -> Rows:
    codes, balances = {"13", "31", "23", "29", "30", "18", "17"}, defaultdict(list)
    buyers = {customer for (customer,) in table("orders", "o_custkey")}
    customers = [
        (key, phone[:2], balance)
        for key, phone, balance in table("customer", "c_custkey c_phone c_acctbal")
        if phone[:2] in codes and balance > 0
    ]
    usual = sum(balance for _, _, balance in customers) / len(customers)
    for key, code, balance in customers:
        if balance > usual and key not in buyers:
            balances[code].append(balance)
    return [(code, len(group), sum(group)) for code, group in sorted(balances.items())]


QUERIES: dict[int, Callable[[Tables], Rows]] = {
    1: pricing_summary,
    2: minimum_cost_supplier,
    3: shipping_priority,
    4: order_priority,
    5: local_supplier_volume,
    6: revenue_change,
    7: volume_shipping,
    8: market_share,
    9: product_type_profit,
    10: returned_items,
    11: important_stock,
    12: shipping_modes,
    13: customer_distribution,
    14: promotion_effect,
    15: top_supplier,
    16: parts_and_suppliers,
    17: small_quantity_revenue,
    18: large_volume_customers,
    19: discounted_revenue,
    20: part_promotion,
    21: suppliers_who_kept_orders_waiting,
    22: sales_opportunity,
}
