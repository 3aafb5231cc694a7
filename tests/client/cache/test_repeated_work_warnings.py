"""A run with the cache warns about steps that every run repeats, and the remedies work."""

import dataclasses
import warnings
from functools import partial
from typing import NamedTuple

import pytest
from loopback_only import loopback_only
from store_servers import WebServer, closing_store_connections, web_server

from map_reduce import Cache, Files, Options, ServerInterface, reducers
from map_reduce.errors import MapReduceWarning

pytestmark = pytest.mark.long


def define_classes():
    """Return classes that are sent by value, like those of a script."""

    @dataclasses.dataclass
    class Document:
        content: object

    class Point(NamedTuple):
        x: int

    return Document, Point


Document, Point = define_classes()


class ServerWithoutETags(WebServer):
    def _send(self, request, status, body, headers=None, *others):
        headers = {name: value for name, value in (headers or {}).items() if name != "ETag"}
        return super()._send(request, status, body, headers, *others)


def record_call(path, item):
    with open(path, "a") as file:
        file.write("x")
    return 1


def map_pair(pay, key, value):
    yield 0, pay(value)


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded", slots=2) as server:
        yield server


@pytest.fixture
def rerun(server, tmp_path):
    """Run ``action(read, pay)`` twice, and return the second run's call count and warnings."""
    path = tmp_path / "calls"

    def run(action, **settings):
        options = Options(cache=Cache(values=str(tmp_path)), **settings)
        for _ in range(2):
            path.write_text("")
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always", MapReduceWarning)
                action(partial(server.read, options=options), partial(record_call, str(path)))
        texts = [str(one.message) for one in caught]
        return len(path.read_text()), [text for text in texts if "every run repeats" in text]

    return run


@pytest.mark.parametrize("kind", [Document, Point])
@pytest.mark.parametrize(
    "finish",
    [
        lambda items, pay: items.map(pay).collect(),
        lambda items, pay: items.count_by(pay).collect(),
        lambda items, pay: items.rebalance().map(pay).collect(),
    ],
    ids=["next step", "key", "later stage"],
)
def test_step_after_persisted_objects_warns_once(rerun, kind, finish):
    calls, [text] = rerun(lambda read, pay: finish(read(range(4)).map(kind).persist(), pay))
    assert calls == 4
    assert "record_call" in text
    assert "persist()" in text
    assert "per_item=True" in text


@pytest.mark.parametrize(
    "finish",
    [
        lambda items, pay: items.persist().map(pay, retry=1),
        lambda items, pay: items.persist().map(pay, retry=1, dedupe=True, default=0),
        lambda items, pay: items.persist().map_batches(
            lambda batch: [*map(pay, batch)], size=2, retry=1
        ),
        lambda items, pay: items.map(dataclasses.asdict).persist().map(pay),
        lambda items, pay: items.map(pay),
        lambda items, pay: (
            items.map(lambda item: (0, item)).persist().reduce_by_key(reducers.count)
        ),
    ],
    ids=["retry", "dedupe", "batches", "plain values", "no persist", "no function"],
)
def test_remedies_for_persisted_objects_avoid_calls_and_warning(rerun, finish):
    assert rerun(lambda read, pay: finish(read(range(4)).map(Document), pay).collect()) == (0, [])


def test_job_on_dataset_of_objects_warns(rerun, server):
    def run(read, pay):
        dataset = server.dataset([Document(1), Document(2)])
        options = Options(cache=True)
        server.startup(dataset, partial(map_pair, pay), reducers.sum, options=options).result()

    calls, [text] = rerun(run)
    assert calls == 2
    assert "the map function" in text
    assert "a dataset" in text


@pytest.mark.parametrize("limits", [{}, {"retry": 1}], ids=["no calls", "calls"])
@pytest.mark.parametrize("is_loop", [False, True], ids=["pipeline", "loop"])
def test_item_with_unnamed_marker_warns(rerun, server, limits, is_loop):
    def run(read, pay):
        items = [Document(object()), Document(object())]
        if is_loop:
            list(server.map(pay, items, options=Options(cache=True), **limits))
        else:
            read(items).map(pay, **limits).collect()

    calls, [text] = rerun(run)
    assert calls == 2
    assert "a marker in the items" in text
    assert "per_item" not in text


def test_remote_file_without_etag_warns_unless_step_has_call_limit(rerun):
    with loopback_only(), closing_store_connections(), web_server(ServerWithoutETags) as web:
        web.files["lines.txt"] = b"a\nb\n"
        url = f"http://{web.host}/lines.txt"
        calls, [text] = rerun(lambda read, pay: read(url).map(pay).collect())
        assert calls == 2
        assert "ETag" in text
        assert rerun(lambda read, pay: read(url).map(pay, retry=1).collect()) == (0, [])


def test_skipped_file_warns_only_about_later_stages(rerun, tmp_path):
    (tmp_path / "good.txt").write_text("a\nb\n")
    (tmp_path / "lost.txt").symlink_to(tmp_path / "missing")
    files = Files(tmp_path / "good.txt", tmp_path / "lost.txt")
    skipping = partial(rerun, on_bad_record="skip")
    assert skipping(lambda read, pay: read(files).map(pay).collect()) == (0, [])
    calls, [text] = skipping(lambda read, pay: read(files).group_by(str).map(pay).collect())
    assert calls == 2
    assert "a file cannot be read" in text


@pytest.mark.parametrize("count", [3, 10**7], ids=["separate job", "same job"])
def test_costly_step_before_limit_warns(rerun, count):
    calls, [text] = rerun(lambda read, pay: read(range(3)).map(pay).limit(count).collect())
    assert calls == 3
    assert "limit()" in text


@pytest.mark.parametrize(
    "finish",
    [
        lambda numbers, pay: numbers.map(pay, retry=1).limit(3),
        lambda numbers, pay: numbers.limit(3).map(pay),
        lambda numbers, pay: numbers.map(pay).sort().limit(3),
        lambda numbers, pay: numbers.map(lambda number: number + 1).limit(3),
    ],
    ids=["retry", "limited input", "sort", "cheap step"],
)
def test_limit_without_repeated_costly_step_does_not_warn(rerun, finish):
    assert rerun(lambda read, pay: finish(read(range(6)), pay).collect()) == (0, [])
