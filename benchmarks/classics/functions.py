"""The parsing and the arithmetic that all contenders share."""

from __future__ import annotations

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from itertools import combinations, pairwise
from typing import Any

Row = dict[str, Any]
Edge = tuple[int, int]
Model = dict[str, dict[str, float]]

MIN_COUNT = 5
SESSION_GAP = timedelta(minutes=30)
STRIPE_WINDOW = 2


def parse_document(line: str) -> tuple[int, str, str, list[str]]:
    """Return the ID, the host, the label and the words."""
    number, host, label, text = line.split("\t")
    return int(number), host, label, text.split()


def postings(line: str) -> list[tuple[str, tuple[int, int]]]:
    number, _, _, words = parse_document(line)
    return [(word, (count, number)) for word, count in Counter(words).items()]


def host_terms(line: str) -> tuple[str, Counter[str]]:
    _, host, _, words = parse_document(line)
    return host, Counter(words)


def add_counters(counters: Iterable[Mapping[str, int]]) -> Counter[str]:
    total: Counter[str] = Counter()
    for counter in counters:
        total.update(counter)
    return total


def merge_counter(total: Counter[str], counter: Counter[str]) -> Counter[str]:
    """Add in place. The ``+=`` of a Counter would also scan all of ``total`` on every call."""
    total.update(counter)
    return total


def most_frequent(counts: Mapping[str, int], limit: int) -> list[tuple[int, str]]:
    """Like ``Counter.most_common``, but ties do not depend on the order of insertion."""
    return heapq.nlargest(limit, ((count, word) for word, count in counts.items()))


def push_largest(limit: int, heap: list[Any], value: Any) -> list[Any]:
    """Add a value to a heap that keeps only the ``limit`` largest values."""
    if len(heap) < limit:
        heapq.heappush(heap, value)
    else:
        heapq.heappushpop(heap, value)
    return heap


def trigrams(line: str) -> Iterator[tuple[str, str, str]]:
    words = parse_document(line)[3]
    return zip(words, words[1:], words[2:], strict=False)


def stripes(line: str) -> Iterator[tuple[str, Counter[str]]]:
    """Yield each word with the counts of its neighbors."""
    words = parse_document(line)[3]
    for index, word in enumerate(words):
        before = words[max(0, index - STRIPE_WINDOW) : index]
        yield word, Counter(before + words[index + 1 : index + 1 + STRIPE_WINDOW])


def parse_visit(line: str) -> tuple[str, tuple[datetime, str]]:
    visitor, time, page = line.split()
    return visitor, (datetime.fromisoformat(time), page)


def summarize_sessions(visits: Iterable[tuple[datetime, str]]) -> tuple[int, str]:
    """Return the number of sessions in a visitor's sorted visits, and the last entry page."""
    visits = list(visits)
    count, entry_page = 1, visits[0][1]
    for (previous, _), (time, page) in pairwise(visits):
        if time - previous > SESSION_GAP:
            count += 1
            entry_page = page
    return count, entry_page


def key_by_visitor(line: str) -> tuple[str, str]:
    """Key a visit without parsing it, since a string is much cheaper to pickle than a datetime."""
    return line.partition(" ")[0], line


def summarize_visit_lines(lines: Iterable[str]) -> tuple[int, str]:
    return summarize_sessions(sorted(parse_visit(line)[1] for line in lines))


def parse_pair(line: str) -> Edge:
    first, second = line.split()
    return int(first), int(second)


def candidate_edges(adjacency: tuple[int, Iterable[int]]) -> Iterator[Edge]:
    """Return the edges that would close a triangle with two edges of a node."""
    return combinations(sorted(adjacency[1]), 2)


def both_directions(line: str) -> list[Edge]:
    source, target = parse_pair(line)
    return [(source, target), (target, source)]


def labeled_words(line: str) -> list[tuple[str, str]]:
    _, _, label, words = parse_document(line)
    return [(label, word) for word in words]


def train(counts: Mapping[tuple[str, str], int]) -> Model:
    """Return the log probability of each word for each label, with Laplace smoothing."""
    vocabulary = {word for _, word in counts}
    totals: dict[str, int] = defaultdict(lambda: len(vocabulary))
    for (label, _), count in counts.items():
        totals[label] += count
    return {
        label: {word: math.log((counts.get((label, word), 0) + 1) / total) for word in vocabulary}
        for label, total in sorted(totals.items())
    }


def classify(model: Model, line: str) -> tuple[str, str]:
    """Return the actual and the predicted label. All labels have the same prior probability."""
    _, _, label, words = parse_document(line)
    return label, max(model, key=lambda guess: sum(model[guess][word] for word in words))


def term_frequencies(line: str) -> list[tuple[str, tuple[int, float]]]:
    number, _, _, words = parse_document(line)
    return [(word, (number, count / len(words))) for word, count in Counter(words).items()]


def score_term(
    word: str, posting: tuple[int, float], document_frequency: int, documents: int
) -> tuple[int, tuple[float, str]]:
    number, frequency = posting
    return number, (frequency * math.log(documents / document_frequency), word)


def parse_user(line: str) -> tuple[int, tuple[str, str]]:
    user, country, email = line.split(",")
    return int(user), (country, email)


def parse_click(line: str) -> tuple[int, tuple[str, int]]:
    user, page, seconds = line.split(",")
    return int(user), (page, int(seconds))


def add_total(order: Row) -> Row:
    return {**order, "total": order["quantity"] * order["price"]}
