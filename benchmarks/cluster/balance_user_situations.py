"""More situations of ``cluster/balance``, chosen from the README and the guides alone.

They were written without knowledge of the scheduler or of their timings, and pass no tuning
options. Importing this module registers them. ``balance_situations.py`` has the conventions.
"""

from __future__ import annotations

import csv
import gzip
import json
import random
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import product
from operator import itemgetter
from pathlib import Path
from typing import Any

from cluster.balance_situations import Programs, Row, situation, spread
from cluster.balance_work import work
from map_reduce import Csv, JsonLines, ServerInterface, Source, WholeFiles, reducers


def write_csv(path: Path, rows: list[Row]) -> Path:
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)
    return path


def write_json_lines(path: Path, rows: list[Row]) -> Path:
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return path


def sorted_by_id(rows: Iterable[Row]) -> list[Row]:
    return sorted(rows, key=itemgetter("id"))


@situation
def parameter_sweep(folder: Path) -> Programs:
    """``server.map`` runs a grid of simulations. Their cost is quadratic in the first parameter."""
    grid = list(product([10, 20, 40, 80, 160], range(8), range(10)))

    def simulate(size: int, temperature: int, trial: int) -> int:
        work(0.75 * (size / 160) ** 2)
        return size * temperature + trial

    return Programs(
        loop=lambda: [simulate(*point) for point in grid],
        ours=lambda server: list(server.map(lambda point: simulate(*point), grid)),
        dask=lambda bag: spread(bag, grid).starmap(simulate).compute(),
    )


@situation
def label_column(folder: Path) -> Programs:
    """``with_column`` calls a service with long-tailed latency, and the table is saved."""
    rng = random.Random(1)
    posts: list[Row] = [{"id": number, "text": f"post {number}"} for number in range(1000)]
    latencies_s = {post["text"]: min(1.5, rng.lognormvariate(-3, 1)) for post in posts}
    path = write_json_lines(folder / "posts.jsonl", posts)
    output = folder / "labelled"

    def classify(text: str) -> str:
        work(latencies_s[text])
        return "travel" if text.endswith("7") else "other"

    def label(post: Row) -> Row:
        return {**post, "label": classify(post["text"])}

    def ours(server: ServerInterface) -> object:
        server.read(JsonLines(path)).with_column("label", classify, "text").save(output)
        return server.read(JsonLines(output)).collect()

    def dask(bag: Any) -> object:
        files = spread(bag, posts).map(label).map(json.dumps).to_textfiles(f"{output}/*.jsonl")
        return sorted_by_id(bag.read_text(files).map(json.loads))

    return Programs(lambda: [label(post) for post in posts], ours, dask)


@situation
def embed_batches(folder: Path) -> Programs:
    """A model embeds batches of titles and then of articles, which are eight times as long."""
    titles: list[Row] = [{"id": number, "text": "word " * 10} for number in range(4000)]
    articles: list[Row] = [{"id": number, "text": "word " * 80} for number in range(4000, 8000)]
    write_json_lines(folder / "1-titles.jsonl", titles)
    write_json_lines(folder / "2-articles.jsonl", articles)
    documents = titles + articles
    size = 32

    def embed(batch: list[Row]) -> list[tuple[int, int]]:
        lengths = [len(document["text"].split()) for document in batch]
        work(sum(lengths) / 4500)
        return [(row["id"], length) for row, length in zip(batch, lengths, strict=True)]

    def embed_all(rows: list[Row]) -> list[tuple[int, int]]:
        batches = (rows[start : start + size] for start in range(0, len(rows), size))
        return [vector for batch in batches for vector in embed(batch)]

    def ours(server: ServerInterface) -> object:
        return server.read(JsonLines(f"{folder}/*.jsonl")).map_batches(embed, size=size).collect()

    return Programs(
        loop=lambda: embed_all(documents),
        ours=ours,
        dask=lambda bag: spread(bag, documents).map_partitions(embed_all).compute(),
    )


@situation
def incident_in_logs(folder: Path) -> Programs:
    """Errors in two weeks of gzip logs need a slow lookup. Most are from one incident."""
    lines = []
    for day in range(14):
        incident = range(2000, 3400) if day == 9 else range(0)
        levels = ("ERROR" if n in incident or n % 100 == 0 else "INFO" for n in range(5000))
        entries = [f"{day} {level} request {n}\n" for n, level in enumerate(levels)]
        (folder / f"app-{day:02}.log.gz").write_bytes(gzip.compress("".join(entries).encode(), 1))
        lines += entries
    pattern = f"{folder}/*.log.gz"

    def is_error(line: str) -> bool:
        return " ERROR " in line

    def find_cause(line: str) -> int:
        work(0.04)
        return int(line.split()[-1]) % 7

    def ours(server: ServerInterface) -> object:
        return dict(server.read(pattern).filter(is_error).map(find_cause).count_by().collect())

    def dask(bag: Any) -> object:
        errors = bag.read_text(pattern).filter(is_error)
        return dict(spread(bag, errors).map(find_cause).frequencies())

    return Programs(lambda: dict(Counter(map(find_cause, filter(is_error, lines)))), ours, dask)


@situation
def pages_of_documents(folder: Path) -> Programs:
    """``flat_map`` splits files into pages for a slow step. Most are letters, and a few books."""
    page_counts = [300 // rank for rank in range(1, 121)]
    random.Random(2).shuffle(page_counts)
    paths = [folder / f"{number:03}.txt" for number in range(len(page_counts))]
    for path, count in zip(paths, page_counts, strict=True):
        path.write_text("\f".join(f"page {page} of {path.stem}" for page in range(count)))

    def split_pages(document: str) -> list[str]:
        return document.split("\f")

    def translate(page: str) -> str:
        work(0.05)
        return page.upper()

    def loop() -> object:
        return [translate(page) for path in paths for page in split_pages(path.read_text())]

    def ours(server: ServerInterface) -> object:
        documents = server.read(WholeFiles(f"{folder}/*.txt"))
        return documents.flat_map(split_pages).map(translate).collect()

    def dask(bag: Any) -> object:
        pages = spread(bag, paths).map(Path.read_text).map(split_pages).flatten()
        return spread(bag, pages).map(translate).compute()

    return Programs(loop, ours, dask)


@situation
def paginated_source(folder: Path) -> Programs:
    """A ``Source`` fetches each day's orders page by page. December has five times as many."""
    days = list(range(365))

    def fetch_orders(day: int) -> Iterator[Row]:
        for page in range(20 if day >= 334 else 4):
            work(0.04)
            yield from ({"weekday": day % 7, "amount": page + number} for number in range(20))

    def totals(orders: Iterable[Row]) -> dict[int, int]:
        amounts: Counter[int] = Counter()
        for order in orders:
            amounts[order["weekday"]] += order["amount"]
        return dict(amounts)

    def ours(server: ServerInterface) -> object:
        orders = server.read(Source(days, fetch_orders))
        rows = orders.aggregate("weekday", total=("amount", reducers.sum)).collect()
        return {row["weekday"]: row["total"] for row in rows}

    return Programs(
        loop=lambda: totals(order for day in days for order in fetch_orders(day)),
        ours=ours,
        dask=lambda bag: totals(spread(bag, days).map(lambda d: [*fetch_orders(d)]).flatten()),
    )


@situation
def score_after_join(folder: Path) -> Programs:
    """A slow step scores orders joined with their customers, whose sizes follow Zipf's law."""
    customers: list[Row] = [{"customer_id": n, "risk": n % 5} for n in range(1, 201)]
    weights = [1 / customer["customer_id"] for customer in customers]
    buyers = random.Random(3).choices(customers, weights, k=2000)
    orders = [{"id": n, "customer_id": buyer["customer_id"]} for n, buyer in enumerate(buyers)]
    orders_path = write_csv(folder / "orders.csv", orders)
    customers_path = write_csv(folder / "customers.csv", customers)

    def score(sale: Row) -> tuple[int, int]:
        work(0.04)
        return sale["id"], sale["risk"]

    def loop() -> object:
        return [score(order | buyer) for order, buyer in zip(orders, buyers, strict=True)]

    def ours(server: ServerInterface) -> object:
        left = server.read(Csv(orders_path, types={"id": int, "customer_id": int}))
        right = server.read(Csv(customers_path, types={"customer_id": int, "risk": int}))
        return sorted(left.join(right, on="customer_id", merge=True).map(score).collect())

    def dask(bag: Any) -> object:
        pairs = spread(bag, orders).join(customers, itemgetter("customer_id"))
        return sorted(pairs.starmap(lambda customer, order: score(order | customer)))

    return Programs(loop, ours, dask)


@situation
def check_distinct_links(folder: Path) -> Programs:
    """Each distinct link of a file is checked. One host in fifty runs into a timeout."""
    rng = random.Random(4)
    links = [f"host-{rng.randrange(200)}/page-{rng.randrange(5)}" for _ in range(10_000)]
    path = folder / "links.txt"
    path.write_text("".join(f"{link}\n" for link in links))
    dead_hosts = {f"host-{number}" for number in range(0, 200, 50)}

    def is_broken(link: str) -> bool:
        is_dead = link.split("/")[0] in dead_hosts
        work(1.0 if is_dead else 0.06)
        return is_dead

    def dask(bag: Any) -> object:
        unique = bag.read_text(str(path)).map(str.strip).distinct()
        return sorted(spread(bag, unique).filter(is_broken))

    return Programs(
        loop=lambda: sorted(filter(is_broken, set(links))),
        ours=lambda server: server.read(path).distinct().filter(is_broken).sort().collect(),
        dask=dask,
    )


@situation
def review_top_rows(folder: Path) -> Programs:
    """``sort`` and ``limit`` select the best candidates of a table for a slow review."""
    scores = random.Random(5).sample(range(1_000_000), 20_000)
    candidates = [{"id": number, "score": score} for number, score in enumerate(scores)]
    path = write_json_lines(folder / "candidates.jsonl", candidates)
    count = 400

    def review(candidate: Row) -> tuple[int, bool]:
        work(0.2)
        return candidate["id"], candidate["score"] % 3 == 0

    def loop() -> object:
        ranked = sorted(candidates, key=itemgetter("score"), reverse=True)
        return [review(candidate) for candidate in ranked[:count]]

    def ours(server: ServerInterface) -> object:
        ranked = server.read(JsonLines(path)).sort("score", reverse=True)
        return ranked.limit(count).map(review).collect()

    def dask(bag: Any) -> object:
        best = bag.read_text(str(path)).map(json.loads).topk(count, key=itemgetter("score"))
        return spread(bag, best).map(review).compute()

    return Programs(loop, ours, dask)


@situation
def rounds_on_persisted(folder: Path) -> Programs:
    """Three rounds of k-means assign persisted points with a slow distance function."""
    rng = random.Random(6)
    points = [round(rng.gauss(rng.choice([200, 500, 900]), 60)) for _ in range(1200)]
    path = folder / "points.txt"
    path.write_text("".join(f"{point}\n" for point in points))
    initial_centres = [100, 400, 700]
    rounds = 3

    def assign(point: int, centres: list[int]) -> tuple[int, int]:
        work(0.022)
        return min(centres, key=lambda centre: abs(centre - point)), point

    def mean(centre: int, members: list[int]) -> int:
        return sum(members) // len(members)

    def move_centres(pairs: Iterable[tuple[int, int]]) -> list[int]:
        clusters: dict[int, list[int]] = {}
        for centre, point in pairs:
            clusters.setdefault(centre, []).append(point)
        return sorted(mean(centre, members) for centre, members in clusters.items())

    def loop() -> object:
        centres = initial_centres
        for _ in range(rounds):
            centres = move_centres([assign(point, centres) for point in points])
        return centres

    def ours(server: ServerInterface) -> object:
        stored = server.read(path).map(int).persist()
        centres = initial_centres
        for _ in range(rounds):
            means = stored.map(partial(assign, centres=centres)).reduce_by_key(mean)
            centres = sorted(centre for _, centre in means.collect())
        stored.release()
        return centres

    def dask(bag: Any) -> object:
        stored = spread(bag, points).persist()
        centres = initial_centres
        for _ in range(rounds):
            centres = move_centres(stored.map(partial(assign, centres=centres)))
        return centres

    return Programs(loop, ours, dask)
