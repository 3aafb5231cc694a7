"""Cached call results have the script's classes and markers, wherever their items come from."""

import pytest
from releases import Versions

pytestmark = pytest.mark.long

SCRIPT = """
import collections, dataclasses, enum, sys
from map_reduce import Options, ServerInterface

MISSING = object()
UNSET = object()
Pair = collections.namedtuple("Point", "x y")

class Status(enum.Enum):
    OPEN = 1

@dataclasses.dataclass
class Ticket:
    class Status(enum.Enum):
        NEW = 1

    id: int
    values: tuple
    note: object = MISSING

    def is_unset(self):
        return self.values[-1] is UNSET

def parse(number):
    return Ticket(number, (Status.OPEN, Ticket.Status.NEW, Pair(1, 2), UNSET))

def keep(item): return item
def keep_version(item): return item
def keep_first(item): return item
def keep_batch(items): return items
def keep_for_loop(item): return item

def add_namesake(item):
    return item, collections.namedtuple("Point", "x y z")(1, 2, 3)

def check(tickets):
    assert len(tickets) == 6
    for ticket in tickets:
        status, inner, pair, unset = ticket.values
        assert (type(ticket), type(pair)) == (Ticket, Pair)
        assert (status, inner) == (Status.OPEN, Ticket.Status.NEW)
        assert (ticket.note, unset) == (MISSING, UNSET)

calls_max = int(sys.argv[1])
options = Options(cache=True)
with ServerInterface("embedded", slots=1, quiet=True) as server:
    parsed = server.read(range(6), options=options).map(parse)
    stored = parsed.persist()
    check(stored.map(keep, calls_max=calls_max).collect())
    check(stored.map(keep_version, calls_max=calls_max, version=1).collect())
    check(parsed.map(keep_first, calls_max=calls_max).take(6))
    check(stored.map_batches(keep_batch, 4, dedupe=True, calls_max=calls_max).collect())
    pairs = stored.map(add_namesake, calls_max=calls_max).collect()
    check([ticket for ticket, _ in pairs])
    assert {point.z for _, point in pairs} == {3}
    if calls_max:
        check(stored.map(keep_for_loop, calls_max=calls_max).collect())
    else:
        # The first loop links its items to the results, and the second loads them in the script.
        for _ in range(2):
            check([*server.map(keep_for_loop, map(parse, range(6)), calls_max=0, options=options)])
"""


@pytest.mark.parametrize("release", [None, "0.9.0"])
def test_cached_results_of_stored_items_have_the_current_classes(tmp_path, release):
    versions = Versions(tmp_path)
    versions.script(release, SCRIPT, "100")
    versions.clear_outdated()
    versions.script(None, SCRIPT, "0")
