"""A rerun finds the answers of items whose methods change globals in the workers."""

import pytest
from releases import Versions

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

CLASSES = """
import dataclasses, sqlite3

MODEL, client, memo = "small", None, {}

def connect():
    global client
    client = client or CLIENT

def ask(text):
    connect()
    MEMO
    with open("calls.log", "a") as log:
        print(text, file=log)
    return MODEL

@dataclasses.dataclass
class Review:
    text: str

    def prepare(self):
        connect()
        return self

    def label(self):
        return ask(self.text)

@dataclasses.dataclass
class Photo:
    text: str

    def label(self):
        return ask(self.text)
"""

UNPICKLABLE = CLASSES.replace("CLIENT", 'sqlite3.connect(":memory:", check_same_thread=False)')
UNPICKLABLE = UNPICKLABLE.replace("MEMO", "memo[text] = 1")
PICKLABLE = CLASSES.replace("CLIENT", '{"is_open": True}').replace("MEMO", "")

RUN = """
import contextlib, sys
from map_reduce import Options, ServerInterface
from map_reduce.session.local_cluster import LocalCluster

open("calls.log", "w").close()
with contextlib.ExitStack() as stack:
    if sys.argv[1] == "ring":
        cluster = stack.enter_context(LocalCluster(2))
        server = ServerInterface(str(cluster.nodes[0].address), quiet=True)
    elif sys.argv[1] == "inline":
        server = ServerInterface("inline", quiet=True)
    else:
        server = ServerInterface("embedded", slots=int(sys.argv[1]), quiet=True)
    stack.enter_context(server)
    reviews = [Review(str(number)) for number in range(40)]
    photos = [Photo(str(number)) for number in range(20)]
    def read(items):
        return server.read(items, options=Options(cache=True))
    label = lambda item: item.label()
    labels = (PIPELINE).collect()
print(len(open("calls.log").readlines()), *set(labels))
"""

LATE_CLASS = "read(reviews + photos).map(label, retry=2)"
CONCURRENT = "read(reviews + photos).map(label, concurrency=4)"
EARLIER_STEP = "read(reviews).map(Review.prepare).map(label, retry=2)"
EARLIER_METHOD = "read(reviews).map(lambda item: item.prepare()).map(label, retry=2)"


def run(versions, classes, pipeline, mode="1", *, in_module=False, release=None):
    """Return the number of calls and the label that all items got."""
    if in_module:
        (versions.home / "items.py").write_text(classes)
        classes = "from items import Photo, Review\n"
    script = classes + RUN.replace("PIPELINE", pipeline)
    calls, label = versions.script(release, script, mode).split()[-2:]
    return int(calls), label


@pytest.mark.parametrize(
    ("pipeline", "mode", "in_module"),
    [
        (LATE_CLASS, "2", False),
        (EARLIER_METHOD, "1", True),
        pytest.param(EARLIER_STEP, "inline", False, marks=pytest.mark.slow),
        pytest.param(CONCURRENT, "2", False, marks=pytest.mark.slow),
        pytest.param(EARLIER_STEP, "2", True, marks=pytest.mark.slow),
        pytest.param(LATE_CLASS, "32", True, marks=pytest.mark.slow),
        pytest.param(LATE_CLASS, "ring", False, marks=pytest.mark.slow),
    ],
    ids=["late", "method", "inline", "concurrent", "step", "32-slots", "ring"],
)
def test_rerun_makes_no_call_until_a_constant_is_edited(
    tmp_path, monkeypatch, pipeline, mode, in_module
):
    if mode == "ring":
        (tmp_path / "shared").mkdir(mode=0o700)
        monkeypatch.setenv("MR_SHARED_CACHE_FOLDER", str(tmp_path / "shared"))
    versions = Versions(tmp_path)
    # Inline mode pickles the script's classes with their globals, so it needs a picklable client.
    classes = PICKLABLE if mode == "inline" else UNPICKLABLE
    calls, _ = run(versions, classes, pipeline, mode, in_module=in_module)
    assert run(versions, classes, pipeline, mode, in_module=in_module) == (0, "small")
    edited = classes.replace("small", "larger")
    assert run(versions, edited, pipeline, mode, in_module=in_module) == (calls, "larger")


def test_answers_that_0_7_0_stored_under_changed_globals_are_found(tmp_path):
    versions = Versions(tmp_path)
    assert run(versions, PICKLABLE, EARLIER_STEP, release="0.7.0") == (40, "small")
    # The earlier step runs again, so the worker has the state that the stored keys cover.
    edited = EARLIER_STEP.replace("read(reviews)", "read(reviews).filter(bool)")
    assert run(versions, PICKLABLE, edited) == (0, "small")


@pytest.mark.slow
def test_script_class_that_an_earlier_stage_passes_on_changed_keeps_its_keys(tmp_path):
    versions = Versions(tmp_path)
    assert run(versions, PICKLABLE, EARLIER_METHOD) == (40, "small")
    assert run(versions, PICKLABLE, EARLIER_METHOD) == (0, "small")
