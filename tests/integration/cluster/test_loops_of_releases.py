"""A loop finds the answers that the loops of releases have stored, although workers digested their
items and the script does so here."""

import pytest
from releases import Versions, for_releases_since

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

SCRIPT = """
import dataclasses, enum, functools, random, uuid, warnings
from map_reduce import Cache, Options, ServerInterface

@dataclasses.dataclass
class Review:
    text: str

class Mood(enum.Enum):
    GOOD = 1

def ask(item, suffix=""):
    return Review(f"{uuid.uuid4().hex} {random.random()}{suffix}"), Mood.GOOD

ITEMS = ["a", "a", {"id": 1}, Review("b"), Mood.GOOD]
PAID = Cache(version="1")
warnings.simplefilter("ignore")
with ServerInterface("embedded", slots=1, quiet=True) as server:
    for function, iterables, options, limits in [
        (ask, [ITEMS], Options(cache=True), {"concurrency": 2}),
        (ask, [ITEMS], Options(cache=True, seed=1), {"retry": 2}),
        (ask, [ITEMS], Options(cache=True, seed=2), {"dedupe": True}),
        (ask, [ITEMS], Options(cache=True, seed=1), {"version": "2"}),
        (ask, [iter(ITEMS), "vwxyz"], Options(cache=True), {"retry": 2}),
        (functools.partial(ask, suffix="!"), [ITEMS], Options(cache=PAID), {"retry": 2}),
    ]:
        for review, mood in server.map(function, *iterables, options=options, **limits):
            assert type(review) is Review and mood is Mood.GOOD
            print(review.text)
"""


@for_releases_since("0.4.0")
def test_loop_reuses_old_releases_cache_without_new_calls(tmp_path, release):
    versions = Versions(tmp_path)
    then = versions.script(release, SCRIPT).splitlines()
    assert len(then) == 30
    for version in (None, release):  # the release can go on using its cache
        assert versions.script(version, SCRIPT).splitlines() == then
