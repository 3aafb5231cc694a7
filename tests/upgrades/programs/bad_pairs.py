"""A row whose pairs are all bad is one bad record, and a join keeps within its limit.

Works since 0.6.0.
"""

from pathlib import Path

from map_reduce import Csv, Options, ServerInterface, reducers

Path("shops.csv").write_text("shop,rent,city\n1,10,Oslo\n2,n/a,Rome\n3,30,Pune\n")
Path("orders.csv").write_text("shop,note\n" + "".join(f"{n % 3 + 1},n{n}\n" for n in range(12)))


def rent(row):
    return int(row["rent"])


def show_run(case, pipeline):
    run = pipeline.start()
    print(case, sorted(map(repr, run.result())), run.skipped_total)
    print(case, "has skipped", [(bad.record, bad.source) for bad in run.bad_records()])


with ServerInterface("embedded", slots=1, quiet=True) as server:
    shops = server.read(Csv("shops.csv"), options=Options(on_bad_record="skip:1"))
    orders = server.read(Csv("orders.csv"))
    show_run("after a join", shops.join(orders, on="shop", how="left", merge=True).map(rent))
    rows = shops.assign(rent=rent).join(orders, on="shop", merge=True)
    show_run("before a join", rows.aggregate("shop", total=("rent", reducers.sum)))
    groups = shops.group_by("shop").flat_map(lambda group: group[1] * 3)
    show_run("after a group", groups.rebalance().map(rent))
    pairs = shops.join(orders, on="shop", how="left", merge=True)
    show_run("unusable keys", pairs.count_by(lambda row: [] if row["rent"] == "n/a" else 1))
    rows.select("city", "note").save("notes.csv", single_file=True)
    print(sorted(Path("notes.csv").read_text().splitlines()))
    # Without on_bad_record, the filter would let the join broadcast the shops. Each order of the
    # bad shop would then count for the limit.
    Path("few.csv").write_text("shop\n1\n2\n2\n2\n2\n1\n1\n1\n1\n1\n1\n")
    some = shops.filter(lambda row: row["city"] != "Pune")
    pairs = some.join(server.read(Csv("few.csv")), on="shop", merge=True)
    show_run("after a filter", pairs.aggregate("shop", total=(rent, reducers.sum)))
    numbers = server.read([0, 1], options=Options(on_bad_record="skip:1"))
    pairs = numbers.join(server.read([0, 2, 1]), on=lambda n: n % 2, how="left")
    halves = pairs.map(lambda pair: 2 // pair[1])
    print("in two stages", halves.sort().map(lambda n: 1 / (n - 1)).collect())
    pairs = numbers.join(server.read([0, 2, 2, 1]), on=lambda n: n % 2, how="left")
    kept = pairs.map(lambda pair: 2 // pair[1]).persist()
    print("in two jobs", kept.map(lambda n: 1 / (n - 1)).collect())
    copies = halves.sort().flat_map(lambda n: [n] * 3)
    print("multiplied", copies.map(lambda n: 1 / (n - 1), concurrency=2).collect())
    ones = halves.filter(lambda n: n == 1).sort()
    print("a whole stage", ones.map(lambda n: 1 / (n - 1)).collect())
    doubled = halves.flat_map(lambda n: [n, n] if n == 1 else []).sort()
    print("dropped and multiplied", doubled.map(lambda n: 1 / (n - 1)).collect())
    values = halves.map(lambda n: ("total", "n/a" if n == 1 else n))
    print("in a reducer", values.reduce_by_key(reducers.sum).collect())
    texts = server.read(["x", "0", "1", "2"], options=Options(on_bad_record="skip:1"))
    parsed = texts.map_batches(lambda some: [*map(int, some)], size=2, per_item=True, concurrency=1)
    print("after a batch", parsed.map(lambda n: 1 / n).collect())
