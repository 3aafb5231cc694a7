"""Items keep their digests and the script's changes when one worker passes them to another."""

import json

import pytest
from releases import Versions

pytestmark = pytest.mark.long

MODULE = """
import dataclasses, enum
RATE = 1

@dataclasses.dataclass(frozen=True)
class Priced:
    number: int
    def rate(self): return RATE, Priced.__name__

class Side(enum.Enum):
    LEFT = 1
"""

SCRIPT = """
import pathlib, sys, unused
from map_reduce.shipping.items import pickle_items
unused.RATE = int(sys.argv[2])
pathlib.Path("first").write_bytes(pickle_items([eval(sys.argv[1])]))
"""

WORKER = """
import json, pathlib, pickle, sys
from map_reduce.execution.shuffle.serialization import dumps
from map_reduce.fingerprints import fingerprint_items
from map_reduce.pickling import PROCESS
PROCESS.become_worker()
items = pickle.loads(pathlib.Path(sys.argv[1]).read_bytes())
pathlib.Path("second").write_bytes(dumps(items))
digest = fingerprint_items(items).digest
told = {"digest": digest.hex(), "rate": hasattr(items[0], "rate") and items[0].rate()[0]}
if sys.argv[2:]:
    from map_reduce.execution.calls.cached_results import CallResultLookup, CacheQuery
    from map_reduce.fingerprints.items import ItemDigester
    from map_reduce.messages.call_cache import CallResultKey, CachedCallResult
    stored = {bytes.fromhex(sys.argv[2]): CachedCallResult(1, pickle.dumps(7), {}, False, ())}
    find = lambda keys: [stored.get(key.digest) for key in keys]
    digester = ItemDigester(with_code=True)
    lookup = CallResultLookup(find, digester, (), pickle.loads, has_old_results=lambda: True)
    [found] = lookup.look_up([CacheQuery(CallResultKey(digest, b""), items)])
    told["is_found"] = found is not None
print(json.dumps(told))
"""


@pytest.fixture
def pass_on(tmp_path):
    """Sends an item through two workers, and returns what each of them reports."""
    versions = Versions(tmp_path)
    (versions.home / "unused.py").write_text(MODULE)

    def run(release, item, rate, *stored_digest):
        versions.script(release, SCRIPT, item, str(rate))
        return [
            json.loads(versions.script(release, WORKER, file, *stored_digest))
            for file in ("first", "second")
        ]

    return run


def test_second_worker_sees_changes_made_by_script(pass_on):
    first, second = pass_on(None, "unused.Priced(1)", 5)
    assert first == second
    assert second["rate"] == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("item", "rate", "is_right"),
    [("unused.Priced(1)", 1, True), ("unused.Side.LEFT", 1, True), ("unused.Priced(1)", 5, False)],
)
def test_results_cached_by_old_release_are_reused_only_if_valid(pass_on, item, rate, is_right):
    direct, passed_on = pass_on("0.5.0", item, rate)
    assert direct["digest"] != passed_on["digest"]
    for worker in pass_on(None, item, rate, passed_on["digest"]):
        assert worker["digest"] == direct["digest"]
        assert worker["is_found"] == is_right
