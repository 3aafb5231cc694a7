"""Label texts by a web service: many calls at once, within its rate, and again if it is busy.

python examples/label_reviews.py

It starts a stand-in for the service on this machine, which is busy at every fifth call.
"""

from __future__ import annotations

import itertools
import threading
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

from map_reduce import Retry, ServerInterface

REVIEWS = [
    f"The {thing} was {verdict}."
    for thing in ("delivery", "kettle", "manual", "price", "support")
    for verdict in ("good", "very good", "poor", "as described")
]


def classify(url: str, review: str) -> str:
    with urlopen(url, data=review.encode(), timeout=30) as answer:
        label: str = answer.read().decode()
    return label


def count_labels(url: str) -> list[tuple[str, int]]:
    with ServerInterface() as server:
        labels = server.read(REVIEWS).map(
            partial(classify, url),
            concurrency=5,
            rate="3000/min",
            retry=Retry(attempts=10, on=OSError, backoff_s=0.05),
        )
        return labels.count_by().sort().collect()


class StandIn(BaseHTTPRequestHandler):
    """Answers with the label of the text that was posted."""

    calls = itertools.count(1)

    def do_POST(self) -> None:
        text = self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200 if next(self.calls) % 5 else 503)
        self.end_headers()
        self.wfile.write(
            b"praise" if b"good" in text else b"blame" if b"poor" in text else b"neutral"
        )

    def log_message(self, format: str, *args: object) -> None:
        """Print nothing."""


def main() -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), StandIn) as service:
        threading.Thread(target=service.serve_forever, daemon=True).start()
        for label, count in count_labels(f"http://127.0.0.1:{service.server_port}/"):
            print(f"{count:3}  {label}")
        service.shutdown()


if __name__ == "__main__":
    main()
