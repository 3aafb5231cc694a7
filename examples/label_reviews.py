"""Label reviews with a paid web service: estimate the cost, cap it, and never pay twice.

python examples/label_reviews.py

The program starts a local mock of the service, which rejects every fifth request as busy. Results
are stored in a temporary cache, so that every run of the program demonstrates all the steps.
"""

from __future__ import annotations

import itertools
import os
import tempfile
import threading
from collections.abc import Callable
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import ClassVar
from urllib.request import urlopen

from map_reduce import Cache, Options, Pipeline, Retry, ServerInterface
from map_reduce.errors import CallLimitError

REVIEWS = [
    f"The {thing} was {verdict}."
    for thing in ("delivery", "kettle", "manual", "price", "support")
    for verdict in ("good", "very good", "poor", "as described", "good", "poor")
]


def classify(url: str, review: str) -> str:
    with urlopen(url, data=review.encode(), timeout=30) as answer:
        label: str = answer.read().decode()
    return label


def label(reviews: Pipeline[str], ask: Callable[[str], str], calls_max: int) -> Pipeline[str]:
    return reviews.map(
        ask,
        concurrency=5,
        rate="3000/min",
        retry=Retry(attempts=10, backoff_s=0.05),
        # Increase the version to ignore the cached results and call the service again.
        version="1",
        dedupe=True,
        calls_max=calls_max,
    )


def show_round(server: ServerInterface, url: str) -> None:
    # A label depends only on its review, so it can be cached by item.
    reviews = server.read(REVIEWS, options=Options(cache=Cache(per_item=True)))
    ask = partial(classify, url)
    print("The bill:", label(reviews, ask, 100).estimate())

    try:
        label(reviews, ask, 4).collect()
    except CallLimitError:
        print("After a trial:", label(reviews, ask, 100).estimate())

    for name, count in label(reviews, ask, 100).count_by().sort():
        print(f"{count:3}  {name}")
    print("Answers paid for:", len(StandIn.answered))

    edited = label(reviews.filter(lambda review: "price" not in review), ask, 100).map(str.upper)
    print("After an edit:", edited.estimate())
    print(edited.count_by().sort().collect())
    print("Answers paid for:", len(StandIn.answered))


class StandIn(BaseHTTPRequestHandler):
    """A mock labelling service, which responds with the label of the posted text."""

    requests = itertools.count(1)
    answered: ClassVar[list[bytes]] = []

    def do_POST(self) -> None:
        text = self.rfile.read(int(self.headers["Content-Length"]))
        if not next(self.requests) % 5:
            self.send_error(503)
            return
        self.answered.append(text)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(
            b"praise" if b"good" in text else b"blame" if b"poor" in text else b"neutral"
        )

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log."""


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as os.environ["MR_CACHE_FOLDER"],
        ThreadingHTTPServer(("127.0.0.1", 0), StandIn) as service,
        ServerInterface() as server,
    ):
        threading.Thread(target=service.serve_forever, daemon=True).start()
        show_round(server, f"http://127.0.0.1:{service.server_port}/")
        service.shutdown()


if __name__ == "__main__":
    main()
