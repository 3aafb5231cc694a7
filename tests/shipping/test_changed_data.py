"""The code of a step shows whether it can change shared data, even through helper functions."""

from types import SimpleNamespace

import pytest

from map_reduce.shipping.function_state import can_change_data

HELPERS = """
import functools, os, random, types
SEEN = {"old": 1}
GROUPS = {"old": []}
TOTALS = types.SimpleNamespace(count=0, seen={"old"})

def remember(table, key=None): table[key] = True
def forward(key, table): return remember(table, key)
def increment(totals): totals.count += 1
def enrich(row, table): row["value"] = table[row["key"]]
def merge(base, extra): base = dict(base); base.update(extra); return base
def compare(a, b): return compare(a.next, b) or compare(a, b.next)
def call(function, *arguments): return function(*arguments)
def logged(function): return lambda *arguments: function(*arguments)
def descend(node): return descend(node.next)

class Tracker:
    def __init__(self): self.seen = {"old": 1}
    def check(self, key): return forward(key, self.seen)
    def store(self, table, key): table[key] = self

TRACKER = Tracker()
"""


def make_step(body):
    namespace = {"__name__": "__main__"}
    exec(HELPERS + "def step(row):\n " + body.replace("\n", "\n "), namespace)
    return namespace


@pytest.mark.parametrize(
    "body",
    [
        "return row and remember(SEEN, row)",
        "return forward(row[0] if row else len(row), SEEN)",
        "return forward(table=SEEN, key=row)",
        "return [remember(SEEN, word) for word in row.split()]",
        "increment(TOTALS)",
        "remember(GROUPS[row], 0)",
        "GROUPS[row].append(1)",
        "GROUPS.get(row).append(1)",
        "seen = SEEN\nseen[row] += 1",
        "totals = TOTALS\nseen = totals.seen\nseen.add(row)",
        "group = GROUPS.get(row, [])\ndel group[0]",
        "function = remember\nfunction(SEEN)",
        "return TRACKER.check(row)",
        "return call(TRACKER.check, row)",
        "TRACKER.store(SEEN, row)",
        "if not row: random.seed(1)",
        "import random\nif not row: random.seed(1)",
        "seen = SEEN\nseen = seen or {}\nremember(seen)",
    ],
)
def test_indirect_change_is_found(body):
    assert can_change_data(make_step(body)["step"])


@pytest.mark.parametrize(
    "wrapper",
    [
        "functools.partial(remember, SEEN)",
        "functools.partial(forward, table=SEEN)",
        "logged(step)",
        "lambda row, table=SEEN: remember(table, row)",
    ],
)
def test_change_behind_a_wrapper_is_found(wrapper):
    assert can_change_data(eval(wrapper, make_step("remember(SEEN, row)")))


@pytest.mark.parametrize(
    "body",
    [
        "enrich(row, SEEN)",
        "enrich(table=SEEN, row=row)",
        "row['value'] = SEEN[row['key']]",
        "row.values.append(GROUPS['old'])",
        "remember(dict(SEEN), row)",
        "remember(SEEN.copy(), row)",
        "remember({**SEEN}, row)",
        "SEEN = {}\nremember(SEEN, row)",
        "counts = {}\ncounts[row] = counts.get(row, 0) + SEEN[row]",
        "TRACKER.store(row, SEEN)",
        "return Tracker().check(row)",
        "os.remove(row)",
        "merge(SEEN, row)",
        "group = GROUPS[row]\ngroup = [*group]\ngroup.append(1)",
        "group = GROUPS[row][:]\ngroup.append(1)",
        "generator = random.Random()\ngenerator.seed(row)",
        "return descend(TOTALS)",
        "return random.Random(TOTALS.seed).random()",
        "node = TOTALS\n" + "node = node.next\n" * 40,
    ],
)
def test_change_of_other_objects_is_ignored(body):
    assert not can_change_data(make_step(body)["step"])


def test_recursion_through_large_structures_ends():
    namespace = make_step("return compare(CHAIN, CHAIN)")
    node = None
    for _ in range(5000):
        node = namespace["CHAIN"] = SimpleNamespace(next=node)
    assert not can_change_data(namespace["step"])
