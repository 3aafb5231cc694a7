"""Rank web pages by their incoming links (PageRank), running one job per iteration.

python examples/pagerank.py
python examples/pagerank.py --file links.txt --steps 20

Each line of the file has a page, followed by the pages that it links to. Each job reads the
previous job's output directly from the cluster, and only the final result is fetched. Ranks are
integers, so that they do not depend on the order in which contributions are added.
"""

import argparse
from collections.abc import Iterator
from pathlib import Path

from map_reduce import Files, Pipeline, ServerInterface
from map_reduce.errors import MapReduceError

SAMPLE = Path(__file__).with_name("sample.links")
ONE = 1_000_000_000

Links = tuple[str, ...]
State = tuple[int, Links]  # rank, links


def pagerank(lines: Pipeline[str], steps: int) -> dict[str, int]:
    pages = lines.flat_map(parse_links).reduce_by_key(initial_state).persist()
    for _ in range(steps):
        previous = pages
        pages = previous.flat_map(distribute_rank).reduce_by_key(next_state).persist()
        # persist() is lazy, so run this iteration before releasing its input.
        pages.count()
        previous.release()
    ranks = {page: rank for page, (rank, _) in pages.collect()}
    pages.release()
    return ranks


def parse_links(line: str) -> Iterator[tuple[str, Links]]:
    if names := line.split():
        page, *links = names
        yield page, tuple(links)
        for link in links:
            # Emit the linked page too, because it might not have a line of its own.
            yield link, ()


def initial_state(page: str, link_lists: list[Links]) -> State:
    return ONE, max(link_lists, key=len)


def distribute_rank(pair: tuple[str, State]) -> Iterator[tuple[str, int | Links]]:
    """Divide a page's rank among its links, and pass the links on to the next iteration."""
    page, (rank, links) = pair
    yield page, links
    for link in links:
        yield link, rank // len(links)


def next_state(page: str, values: list[int | Links]) -> State:
    received = sum(value for value in values if isinstance(value, int))
    (links,) = (value for value in values if isinstance(value, tuple))
    return (15 * ONE + 85 * received) // 100, links


def main() -> None:
    parser = argparse.ArgumentParser(description="Rank pages by who links to them.")
    parser.add_argument("--file", action="append", help="lines of a page and those it links to")
    parser.add_argument("--steps", type=int, default=10, help="how many (default 10)")
    parser.add_argument("--top", type=int, default=5, help="how many pages to print (default 5)")
    parser.add_argument("--address", help="HOST:PORT of a cluster's node")
    options = parser.parse_args()
    files = Files(*sorted(set(options.file or [SAMPLE])))

    try:
        with ServerInterface(options.address) as server:
            ranks = pagerank(server.read(files), options.steps)
    except MapReduceError as error:
        raise SystemExit(f"pagerank: {error}") from None

    for page, rank in sorted(ranks.items(), key=lambda item: (-item[1], item[0]))[: options.top]:
        print(f"{rank / ONE:>8.3f}  {page}")


if __name__ == "__main__":
    main()
