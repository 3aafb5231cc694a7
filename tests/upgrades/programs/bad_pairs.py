"""With ``separate_items=True``, only the bad pairs of a join are skipped."""

from pathlib import Path

from map_reduce import Csv, Options, ServerInterface, reducers

Path("shops.csv").write_text("shop,rent,city\n1,10,Oslo\n2,n/a,Rome\n3,30,Pune\n")
Path("orders.csv").write_text("shop,note\n" + "".join(f"{n % 3 + 1},n{n}\n" for n in range(12)))
SKIP = Options(on_bad_record="skip:9", separate_items=True)


def rent(row):
    return int(row["rent"])


def show_run(case, pipeline):
    run = pipeline.start()
    print(case, sorted(map(repr, run.result())), run.skipped_total)
    print(case, "has skipped", [(bad.record, bad.source) for bad in run.bad_records()])


with ServerInterface("embedded", slots=1, quiet=True) as server:
    shops = server.read(Csv("shops.csv"), options=SKIP)
    orders = server.read(Csv("orders.csv"))
    rows = shops.assign(rent=rent).join(orders, on="shop", merge=True)
    show_run("before a join", rows.aggregate("shop", total=("rent", reducers.sum)))
    rows.select("city", "note").save("notes.csv", single_file=True)
    print(sorted(Path("notes.csv").read_text().splitlines()))
    numbers = server.read([0, 1], options=SKIP)
    pairs = numbers.join(server.read([0, 2, 1]), on=lambda n: n % 2, how="left")
    halves = pairs.map(lambda pair: 2 // pair[1])
    print("in two stages", halves.sort().map(lambda n: 1 / (n - 1)).collect())
    pairs = numbers.join(server.read([0, 2, 2, 1]), on=lambda n: n % 2, how="left")
    kept = pairs.map(lambda pair: 2 // pair[1]).persist()
    print("in two jobs", kept.map(lambda n: 1 / (n - 1)).collect())
    texts = server.read(["x", "0", "1", "2"], options=SKIP)
    parsed = texts.map_batches(lambda some: [*map(int, some)], size=2, per_item=True, concurrency=1)
    print("after a batch", parsed.map(lambda n: 1 / n).collect())
