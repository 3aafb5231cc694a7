"""The queries of TPC-H as pipelines, with functions in Python."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Any

from map_reduce import Parquet, reducers

Row = dict[str, Any]

if TYPE_CHECKING:  # workers import this module, but would not import a script
    from map_reduce import Pipeline, ServerInterface

    Rows = Pipeline[Row]
    Tables = Callable[[str, str], Rows]
    """Returns a table. It gets the table's name, and those of the columns that a query needs."""


def open_tables(server: ServerInterface, folder: Path, *, uses_column_names: bool) -> Tables:
    def read(name: str, columns: str) -> Rows:
        wanted = columns.split() if uses_column_names else None
        return server.read(Parquet(folder / f"{name}.parquet", columns=wanted))

    return read


def answer(number: int, table: Tables) -> list[tuple[Any, ...]]:
    return [tuple(row.values()) for row in QUERIES[number](table).collect()]


def revenue(line: Row) -> Any:
    return line["l_extendedprice"] * (1 - line["l_discount"])


def nations_of(table: Tables, name: str) -> Rows:
    region = table("region", "r_regionkey r_name").filter(lambda row: row["r_name"] == name)
    nations = table("nation", "n_nationkey n_name n_regionkey")
    return nations.join(region, left_on="n_regionkey", right_on="r_regionkey", how="semi")


def nation_called(table: Tables, name: str) -> Rows:
    return table("nation", "n_nationkey n_name").filter(lambda row: row["n_name"] == name)


def pricing_summary(table: Tables) -> Rows:
    last_day = date(1998, 9, 2)
    return (
        table(
            "lineitem",
            "l_returnflag l_linestatus l_quantity l_extendedprice l_discount l_tax l_shipdate",
        )
        .filter(lambda line: line["l_shipdate"] <= last_day)
        .aggregate(
            ["l_returnflag", "l_linestatus"],
            sum_qty=("l_quantity", reducers.sum),
            sum_base_price=("l_extendedprice", reducers.sum),
            sum_disc_price=(revenue, reducers.sum),
            sum_charge=(lambda line: revenue(line) * (1 + line["l_tax"]), reducers.sum),
            avg_qty=("l_quantity", reducers.mean),
            avg_price=("l_extendedprice", reducers.mean),
            avg_disc=("l_discount", reducers.mean),
            count_order=reducers.count,
        )
        .sort(["l_returnflag", "l_linestatus"])
    )


def minimum_cost_supplier(table: Tables) -> Rows:
    parts = table("part", "p_partkey p_mfgr p_size p_type").filter(
        lambda part: part["p_size"] == 15 and part["p_type"].endswith("BRASS")
    )
    suppliers = table(
        "supplier", "s_suppkey s_name s_address s_nationkey s_phone s_acctbal s_comment"
    ).join(nations_of(table, "EUROPE"), left_on="s_nationkey", right_on="n_nationkey", merge=True)
    offers = (
        table("partsupp", "ps_partkey ps_suppkey ps_supplycost")
        .join(parts, left_on="ps_partkey", right_on="p_partkey", merge=True)
        .join(suppliers, left_on="ps_suppkey", right_on="s_suppkey", merge=True)
    )
    cheapest = offers.aggregate("p_partkey", ps_supplycost=("ps_supplycost", reducers.min))
    return (
        offers.join(cheapest, on=["p_partkey", "ps_supplycost"], how="semi")
        .select(
            "s_acctbal",
            "s_name",
            "n_name",
            "p_partkey",
            "p_mfgr",
            "s_address",
            "s_phone",
            "s_comment",
        )
        .sort(["s_acctbal", "n_name", "s_name", "p_partkey"], reverse=[True, False, False, False])
        .limit(100)
    )


def shipping_priority(table: Tables) -> Rows:
    day = date(1995, 3, 15)
    customers = table("customer", "c_custkey c_mktsegment").filter(
        lambda customer: customer["c_mktsegment"] == "BUILDING"
    )
    orders = (
        table("orders", "o_orderkey o_custkey o_orderdate o_shippriority")
        .filter(lambda order: order["o_orderdate"] < day)
        .join(customers, left_on="o_custkey", right_on="c_custkey", how="semi")
    )
    return (
        table("lineitem", "l_orderkey l_extendedprice l_discount l_shipdate")
        .filter(lambda line: line["l_shipdate"] > day)
        .join(orders, left_on="l_orderkey", right_on="o_orderkey", merge=True)
        .aggregate(["l_orderkey", "o_orderdate", "o_shippriority"], revenue=(revenue, reducers.sum))
        .sort(["revenue", "o_orderdate"], reverse=[True, False])
        .limit(10)
    )


def order_priority(table: Tables) -> Rows:
    start, end = date(1993, 7, 1), date(1993, 10, 1)
    late = table("lineitem", "l_orderkey l_commitdate l_receiptdate").filter(
        lambda line: line["l_commitdate"] < line["l_receiptdate"]
    )
    return (
        table("orders", "o_orderkey o_orderdate o_orderpriority")
        .filter(lambda order: start <= order["o_orderdate"] < end)
        .join(late, left_on="o_orderkey", right_on="l_orderkey", how="semi")
        .aggregate("o_orderpriority", order_count=reducers.count)
        .sort("o_orderpriority")
    )


def local_supplier_volume(table: Tables) -> Rows:
    customers = table("customer", "c_custkey c_nationkey").join(
        nations_of(table, "ASIA"), left_on="c_nationkey", right_on="n_nationkey", merge=True
    )
    orders = (
        table("orders", "o_orderkey o_custkey o_orderdate")
        .filter(lambda order: order["o_orderdate"].year == 1994)
        .join(customers, left_on="o_custkey", right_on="c_custkey", merge=True)
    )
    return (
        table("lineitem", "l_orderkey l_suppkey l_extendedprice l_discount")
        .join(orders, left_on="l_orderkey", right_on="o_orderkey", merge=True)
        .join(
            table("supplier", "s_suppkey s_nationkey"),
            left_on=["l_suppkey", "c_nationkey"],
            right_on=["s_suppkey", "s_nationkey"],
            how="semi",
        )
        .aggregate("n_name", revenue=(revenue, reducers.sum))
        .sort("revenue", reverse=True)
    )


def revenue_change(table: Tables) -> Rows:
    start, end, least, most = date(1994, 1, 1), date(1995, 1, 1), Decimal("0.05"), Decimal("0.07")
    return (
        table("lineitem", "l_shipdate l_discount l_quantity l_extendedprice")
        .filter(
            lambda line: (
                start <= line["l_shipdate"] < end
                and least <= line["l_discount"] <= most
                and line["l_quantity"] < 24
            )
        )
        .aggregate(
            revenue=(lambda line: line["l_extendedprice"] * line["l_discount"], reducers.sum)
        )
    )


def volume_shipping(table: Tables) -> Rows:
    nations = table("nation", "n_nationkey n_name").filter(
        lambda nation: nation["n_name"] in ("FRANCE", "GERMANY")
    )
    suppliers = (
        table("supplier", "s_suppkey s_nationkey")
        .join(nations, left_on="s_nationkey", right_on="n_nationkey", merge=True)
        .select("s_suppkey", supp_nation=lambda row: row["n_name"])
    )
    customers = (
        table("customer", "c_custkey c_nationkey")
        .join(nations, left_on="c_nationkey", right_on="n_nationkey", merge=True)
        .select("c_custkey", cust_nation=lambda row: row["n_name"])
    )
    orders = table("orders", "o_orderkey o_custkey").join(
        customers, left_on="o_custkey", right_on="c_custkey", merge=True
    )
    return (
        table("lineitem", "l_orderkey l_suppkey l_shipdate l_extendedprice l_discount")
        .join(suppliers, left_on="l_suppkey", right_on="s_suppkey", merge=True)
        .assign(l_year=lambda line: line["l_shipdate"].year)
        .filter(lambda line: line["l_year"] in (1995, 1996))
        .join(orders, left_on="l_orderkey", right_on="o_orderkey", merge=True)
        .filter(lambda line: line["supp_nation"] != line["cust_nation"])
        .aggregate(["supp_nation", "cust_nation", "l_year"], revenue=(revenue, reducers.sum))
        .sort(["supp_nation", "cust_nation", "l_year"])
    )


def market_share(table: Tables) -> Rows:
    parts = table("part", "p_partkey p_type").filter(
        lambda part: part["p_type"] == "ECONOMY ANODIZED STEEL"
    )
    customers = table("customer", "c_custkey c_nationkey").join(
        nations_of(table, "AMERICA"), left_on="c_nationkey", right_on="n_nationkey", how="semi"
    )
    orders = (
        table("orders", "o_orderkey o_custkey o_orderdate")
        .filter(lambda order: order["o_orderdate"].year in (1995, 1996))
        .join(customers, left_on="o_custkey", right_on="c_custkey", how="semi")
    )
    suppliers = table("supplier", "s_suppkey s_nationkey").join(
        table("nation", "n_nationkey n_name"),
        left_on="s_nationkey",
        right_on="n_nationkey",
        merge=True,
    )
    return (
        table("lineitem", "l_orderkey l_partkey l_suppkey l_extendedprice l_discount")
        .join(parts, left_on="l_partkey", right_on="p_partkey", how="semi")
        .join(orders, left_on="l_orderkey", right_on="o_orderkey", merge=True)
        .join(suppliers, left_on="l_suppkey", right_on="s_suppkey", merge=True)
        .assign(o_year=lambda line: line["o_orderdate"].year)
        .aggregate(
            "o_year",
            brazil=(lambda line: revenue(line) if line["n_name"] == "BRAZIL" else 0, reducers.sum),
            total=(revenue, reducers.sum),
        )
        .select("o_year", mkt_share=lambda year: year["brazil"] / year["total"])
        .sort("o_year")
    )


def product_type_profit(table: Tables) -> Rows:
    parts = table("part", "p_partkey p_name").filter(lambda part: "green" in part["p_name"])
    suppliers = table("supplier", "s_suppkey s_nationkey").join(
        table("nation", "n_nationkey n_name"),
        left_on="s_nationkey",
        right_on="n_nationkey",
        merge=True,
    )
    offers = (
        table("partsupp", "ps_partkey ps_suppkey ps_supplycost")
        .join(parts, left_on="ps_partkey", right_on="p_partkey", how="semi")
        .join(suppliers, left_on="ps_suppkey", right_on="s_suppkey", merge=True)
    )
    years = table("orders", "o_orderkey o_orderdate").select(
        "o_orderkey", o_year=lambda order: order["o_orderdate"].year
    )

    def profit(line: Row) -> Any:
        return revenue(line) - line["ps_supplycost"] * line["l_quantity"]

    return (
        table("lineitem", "l_orderkey l_partkey l_suppkey l_quantity l_extendedprice l_discount")
        .join(
            offers,
            left_on=["l_partkey", "l_suppkey"],
            right_on=["ps_partkey", "ps_suppkey"],
            merge=True,
        )
        .join(years, left_on="l_orderkey", right_on="o_orderkey", merge=True)
        .aggregate(["n_name", "o_year"], sum_profit=(profit, reducers.sum))
        .sort(["n_name", "o_year"], reverse=[False, True])
    )


def returned_items(table: Tables) -> Rows:
    start, end = date(1993, 10, 1), date(1994, 1, 1)
    orders = table("orders", "o_orderkey o_custkey o_orderdate").filter(
        lambda order: start <= order["o_orderdate"] < end
    )
    losses = (
        table("lineitem", "l_orderkey l_returnflag l_extendedprice l_discount")
        .filter(lambda line: line["l_returnflag"] == "R")
        .join(orders, left_on="l_orderkey", right_on="o_orderkey", merge=True)
        .aggregate("o_custkey", revenue=(revenue, reducers.sum))
        .sort(["revenue", "o_custkey"], reverse=[True, False])
        .limit(20)
    )
    nations = table("nation", "n_nationkey n_name")
    return (
        table("customer", "c_custkey c_name c_acctbal c_nationkey c_address c_phone c_comment")
        .join(losses, left_on="c_custkey", right_on="o_custkey", merge=True)
        .join(nations, left_on="c_nationkey", right_on="n_nationkey", merge=True)
        .select(
            "c_custkey",
            "c_name",
            "revenue",
            "c_acctbal",
            "n_name",
            "c_address",
            "c_phone",
            "c_comment",
        )
        .sort(["revenue", "c_custkey"], reverse=[True, False])
    )


def important_stock(table: Tables) -> Rows:
    suppliers = table("supplier", "s_suppkey s_nationkey").join(
        nation_called(table, "GERMANY"), left_on="s_nationkey", right_on="n_nationkey", how="semi"
    )
    stock = (
        table("partsupp", "ps_partkey ps_suppkey ps_availqty ps_supplycost")
        .join(suppliers, left_on="ps_suppkey", right_on="s_suppkey", how="semi")
        .aggregate(
            "ps_partkey",
            value=(lambda offer: offer["ps_supplycost"] * offer["ps_availqty"], reducers.sum),
        )
        .persist()
    )
    [whole] = stock.aggregate(value=("value", reducers.sum)).collect()
    least = whole["value"] * Decimal("0.0001")
    return stock.filter(lambda part: part["value"] > least).sort(
        ["value", "ps_partkey"], reverse=[True, False]
    )


def shipping_modes(table: Tables) -> Rows:
    urgent = ("1-URGENT", "2-HIGH")
    orders = table("orders", "o_orderkey o_orderpriority")
    return (
        table("lineitem", "l_orderkey l_shipmode l_shipdate l_commitdate l_receiptdate")
        .filter(
            lambda line: (
                line["l_shipmode"] in ("MAIL", "SHIP")
                and line["l_shipdate"] < line["l_commitdate"] < line["l_receiptdate"]
                and line["l_receiptdate"].year == 1994
            )
        )
        .join(orders, left_on="l_orderkey", right_on="o_orderkey", merge=True)
        .aggregate(
            "l_shipmode",
            high_line_count=(lambda line: int(line["o_orderpriority"] in urgent), reducers.sum),
            low_line_count=(lambda line: int(line["o_orderpriority"] not in urgent), reducers.sum),
        )
        .sort("l_shipmode")
    )


def customer_distribution(table: Tables) -> Rows:
    special = re.compile("special.*requests")
    orders = table("orders", "o_orderkey o_custkey o_comment").filter(
        lambda order: not special.search(order["o_comment"])
    )
    return (
        table("customer", "c_custkey")
        .join(orders, left_on="c_custkey", right_on="o_custkey", how="left", merge=True)
        .aggregate("c_custkey", c_count=("o_orderkey", reducers.count))
        .aggregate("c_count", custdist=reducers.count)
        .sort(["custdist", "c_count"], reverse=True)
    )


def promotion_effect(table: Tables) -> Rows:
    start, end = date(1995, 9, 1), date(1995, 10, 1)
    parts = table("part", "p_partkey p_type")
    return (
        table("lineitem", "l_partkey l_shipdate l_extendedprice l_discount")
        .filter(lambda line: start <= line["l_shipdate"] < end)
        .join(parts, left_on="l_partkey", right_on="p_partkey", merge=True)
        .aggregate(
            promoted=(
                lambda line: revenue(line) if line["p_type"].startswith("PROMO") else 0,
                reducers.sum,
            ),
            total=(revenue, reducers.sum),
        )
        .select(promo_revenue=lambda sums: 100 * sums["promoted"] / sums["total"])
    )


def top_supplier(table: Tables) -> Rows:
    start, end = date(1996, 1, 1), date(1996, 4, 1)
    revenues = (
        table("lineitem", "l_suppkey l_shipdate l_extendedprice l_discount")
        .filter(lambda line: start <= line["l_shipdate"] < end)
        .aggregate("l_suppkey", total_revenue=(revenue, reducers.sum))
    )
    highest = revenues.aggregate(total_revenue=("total_revenue", reducers.max))
    best = revenues.join(highest, on="total_revenue", how="semi")
    return (
        table("supplier", "s_suppkey s_name s_address s_phone")
        .join(best, left_on="s_suppkey", right_on="l_suppkey", merge=True)
        .select("s_suppkey", "s_name", "s_address", "s_phone", "total_revenue")
        .sort("s_suppkey")
    )


def parts_and_suppliers(table: Tables) -> Rows:
    complaints, sizes = re.compile("Customer.*Complaints"), {49, 14, 23, 45, 19, 3, 36, 9}
    blamed = table("supplier", "s_suppkey s_comment").filter(
        lambda supplier: complaints.search(supplier["s_comment"])
    )
    parts = table("part", "p_partkey p_brand p_type p_size").filter(
        lambda part: (
            part["p_size"] in sizes
            and part["p_brand"] != "Brand#45"
            and not part["p_type"].startswith("MEDIUM POLISHED")
        )
    )
    return (
        table("partsupp", "ps_partkey ps_suppkey")
        .join(parts, left_on="ps_partkey", right_on="p_partkey", merge=True)
        .join(blamed, left_on="ps_suppkey", right_on="s_suppkey", how="anti")
        .aggregate(
            ["p_brand", "p_type", "p_size"], supplier_cnt=("ps_suppkey", reducers.count_distinct)
        )
        .sort(["supplier_cnt", "p_brand", "p_type", "p_size"], reverse=[True, False, False, False])
    )


def small_quantity_revenue(table: Tables) -> Rows:
    parts = table("part", "p_partkey p_brand p_container").filter(
        lambda part: part["p_brand"] == "Brand#23" and part["p_container"] == "MED BOX"
    )
    lines = table("lineitem", "l_partkey l_quantity l_extendedprice").join(
        parts, left_on="l_partkey", right_on="p_partkey", how="semi"
    )
    usual = lines.aggregate("l_partkey", usual=("l_quantity", reducers.mean))
    return (
        lines.join(usual, on="l_partkey", merge=True)
        .filter(lambda line: 5 * line["l_quantity"] < line["usual"])
        .aggregate(avg_yearly=(lambda line: line["l_extendedprice"] / 7, reducers.sum))
    )


def large_volume_customers(table: Tables) -> Rows:
    large = (
        table("lineitem", "l_orderkey l_quantity")
        .aggregate("l_orderkey", quantity=("l_quantity", reducers.sum))
        .filter(lambda order: order["quantity"] > 300)
    )
    customers = table("customer", "c_custkey c_name")
    return (
        table("orders", "o_orderkey o_custkey o_orderdate o_totalprice")
        .join(large, left_on="o_orderkey", right_on="l_orderkey", merge=True)
        .join(customers, left_on="o_custkey", right_on="c_custkey", merge=True)
        .select("c_name", "c_custkey", "o_orderkey", "o_orderdate", "o_totalprice", "quantity")
        .sort(["o_totalprice", "o_orderdate"], reverse=[True, False])
        .limit(100)
    )


def discounted_revenue(table: Tables) -> Rows:
    deals = {  # the containers, the largest size and the least quantity
        "Brand#12": (("SM CASE", "SM BOX", "SM PACK", "SM PKG"), 5, 1),
        "Brand#23": (("MED BAG", "MED BOX", "MED PKG", "MED PACK"), 10, 10),
        "Brand#34": (("LG CASE", "LG BOX", "LG PACK", "LG PKG"), 15, 20),
    }

    def least_quantity(part: Row) -> int | None:
        containers, size, quantity = deals.get(part["p_brand"], ((), 0, 0))
        return quantity if part["p_container"] in containers and part["p_size"] <= size else None

    parts = (
        table("part", "p_partkey p_brand p_container p_size")
        .select("p_partkey", least=least_quantity)
        .filter(lambda part: part["least"] is not None)
    )
    return (
        table(
            "lineitem", "l_partkey l_quantity l_extendedprice l_discount l_shipmode l_shipinstruct"
        )
        .join(parts, left_on="l_partkey", right_on="p_partkey", merge=True)
        .filter(
            lambda line: (
                line["l_shipmode"] in ("AIR", "AIR REG")
                and line["l_shipinstruct"] == "DELIVER IN PERSON"
                and line["least"] <= line["l_quantity"] <= line["least"] + 10
            )
        )
        .aggregate(revenue=(revenue, reducers.sum))
    )


def part_promotion(table: Tables) -> Rows:
    parts = table("part", "p_partkey p_name").filter(
        lambda part: part["p_name"].startswith("forest")
    )
    shipped = (
        table("lineitem", "l_partkey l_suppkey l_quantity l_shipdate")
        .join(parts, left_on="l_partkey", right_on="p_partkey", how="semi")
        .filter(lambda line: line["l_shipdate"].year == 1994)
        .aggregate(["l_partkey", "l_suppkey"], shipped=("l_quantity", reducers.sum))
    )
    excess = (
        table("partsupp", "ps_partkey ps_suppkey ps_availqty")
        .join(
            shipped,
            left_on=["ps_partkey", "ps_suppkey"],
            right_on=["l_partkey", "l_suppkey"],
            merge=True,
        )
        .filter(lambda offer: 2 * offer["ps_availqty"] > offer["shipped"])
    )
    canada = nation_called(table, "CANADA")
    return (
        table("supplier", "s_suppkey s_name s_address s_nationkey")
        .join(canada, left_on="s_nationkey", right_on="n_nationkey", how="semi")
        .join(excess, left_on="s_suppkey", right_on="ps_suppkey", how="semi")
        .select("s_name", "s_address")
        .sort("s_name")
    )


def suppliers_who_kept_orders_waiting(table: Tables) -> Rows:
    def late_supplier(line: Row) -> Any:
        return line["l_suppkey"] if line["l_receiptdate"] > line["l_commitdate"] else None

    finished = table("orders", "o_orderkey o_orderstatus").filter(
        lambda order: order["o_orderstatus"] == "F"
    )
    suppliers = table("supplier", "s_suppkey s_name s_nationkey").join(
        nation_called(table, "SAUDI ARABIA"),
        left_on="s_nationkey",
        right_on="n_nationkey",
        how="semi",
    )
    return (
        table("lineitem", "l_orderkey l_suppkey l_commitdate l_receiptdate")
        .join(finished, left_on="l_orderkey", right_on="o_orderkey", how="semi")
        .aggregate(
            "l_orderkey",
            suppliers=("l_suppkey", reducers.count_distinct),
            late=(late_supplier, reducers.collect),
        )
        .filter(lambda order: order["suppliers"] > 1 and len(set(order["late"] or ())) == 1)
        .select(s_suppkey=lambda order: order["late"][0], lines=lambda order: len(order["late"]))
        .join(suppliers, on="s_suppkey", merge=True)
        .aggregate("s_name", numwait=("lines", reducers.sum))
        .sort(["numwait", "s_name"], reverse=[True, False])
        .limit(100)
    )


def sales_opportunity(table: Tables) -> Rows:
    codes = {"13", "31", "23", "29", "30", "18", "17"}
    customers = (
        table("customer", "c_custkey c_phone c_acctbal")
        .assign(cntrycode=lambda customer: customer["c_phone"][:2])
        .filter(lambda customer: customer["cntrycode"] in codes and customer["c_acctbal"] > 0)
        .persist()
    )
    [usual] = customers.aggregate(balance=("c_acctbal", reducers.mean)).collect()
    return (
        customers.filter(lambda customer: customer["c_acctbal"] > usual["balance"])
        .join(table("orders", "o_custkey"), left_on="c_custkey", right_on="o_custkey", how="anti")
        .aggregate("cntrycode", numcust=reducers.count, totacctbal=("c_acctbal", reducers.sum))
        .sort("cntrycode")
    )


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
