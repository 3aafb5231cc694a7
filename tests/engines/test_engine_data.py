"""Models, persisted items and files on a network disk are not sent to an engine repeatedly."""

from __future__ import annotations

import gc
import gzip
import os
import zlib
from operator import itemgetter

import msgspec
import pytest
from changing_engines import CHANGING, WAIT_S
from engines_here import Threads
from msgspec.structs import replace
from waiting import eventually, take_time

from map_reduce import ServerInterface
from map_reduce.engines import host, input_cache
from map_reduce.engines.connect import resolve_engine
from map_reduce.messages import FileStamp
from map_reduce.util.scratch import PREFIX, remove_abandoned

SIZE_BYTES = 2_000_000


class Meter:
    """Wraps an engine, counts the bytes in its calls, and imitates a network disk.

    Attributes:
        uploads: the data that the script has sent, in multiples of ``SIZE_BYTES``.
        reads: the stored data that calls have read, in the same unit.
        has_disk: whether the workers see the script's files, under another device number.
    """

    def __init__(self, engine):
        self.engine = engine
        self.uploads = self.reads = 0
        self.has_disk = True

    def __getattr__(self, name):
        return getattr(self.engine, name)

    def submit(self, calls):
        for call in calls:
            self.uploads += len(call.argument) / SIZE_BYTES
            self.reads += sum(last - first for _, first, last in call.slices) / SIZE_BYTES
        return self.engine.submit([self.change_device(call) for call in calls])

    def change_device(self, call):
        if call.function is not host.check_files:
            return call
        changes = {"device": 0} if self.has_disk else {"device": 0, "fingerprint": 0}
        stamps = msgspec.msgpack.decode(call.argument, type=list[FileStamp])
        argument = msgspec.msgpack.encode([replace(stamp, **changes) for stamp in stamps])
        return call._replace(argument=argument)


@pytest.fixture
def threads():
    meter = Meter(Threads())
    with ServerInterface(meter, quiet=True) as server:
        yield meter, server


def make_predictor():
    model = os.urandom(SIZE_BYTES)
    return lambda number: model[number]


def make_pair(number):
    return number, os.urandom(SIZE_BYTES // 20)


def check_models(meter, server):
    predictors = [make_predictor(), make_predictor()]
    reads = []
    for _ in range(4):
        meter.reads = 0
        for predict in predictors:
            assert list(server.map(predict, range(4))) == [*map(predict, range(4))]
        reads.append(meter.reads)
    # A real engine can add a worker, or stop an idle process along with its cached files.
    assert (max(reads[1:]) if isinstance(meter.engine, Threads) else min(reads)) == 0


def check_shared_arrays(meter, server, layers):
    """Use one model in different loops and pipelines, and then modify it."""
    numpy = pytest.importorskip("numpy")
    # The odd size makes the arrays need padding.
    size = SIZE_BYTES // layers + 1
    model = [numpy.frombuffer(os.urandom(size), "u1").copy() for _ in range(layers)]

    def predict(number):
        assert all(layer.ctypes.data % 16 == 0 for layer in model)
        return [zlib.crc32(layer, number) for layer in model]

    uploads = []
    for turn in range(5):
        meter.uploads = 0
        assert list(server.map(lambda n, turn=turn: predict(turn), [0, 1])) == [predict(turn)] * 2
        pairs = server.read([0]).map(lambda n, turn=turn: (n, predict(turn)))
        joined = pairs.join(server.read([(0,)]), on=itemgetter(0), broadcast=True)
        assert joined.collect() == [((0, predict(turn)), (0,))]
        uploads.append(meter.uploads)
    assert (max(uploads[1:]) if isinstance(meter.engine, Threads) else min(uploads)) < 0.2
    # A worker's writes must not reach the cached file.
    list(server.map(lambda n: [layer.fill(n) for layer in model], [0]))
    assert list(server.map(predict, [0])) == [predict(0)]
    model[-1][-1] ^= 1
    assert list(server.map(predict, [0])) == [predict(0)]


def check_persisted_items(meter, server):
    pairs = server.read(range(20)).map(make_pair).persist()
    expected = pairs.collect()
    meter.uploads = 0
    assert pairs.collect() == expected
    # On a busy machine each item gets its own part, and the orders for these add up to 0.11.
    assert meter.uploads < 0.5
    if hasattr(meter, "replicate"):
        joined = server.read([(3,)]).join(pairs, on=itemgetter(0), broadcast=True)
        assert joined.collect() == [((3,), expected[3])]
        assert meter.uploads < 0.5
    return pairs


def check_network_disk(meter, server, folder):
    path = folder / "numbers.txt"
    path.write_text("".join(f"{1 / (n + 1):.197f}\n" for n in range(SIZE_BYTES // 200)))
    sums = server.read(path).map(float).map_batches(lambda batch: [sum(batch)], size=777)
    meter.uploads = 0
    in_place = sums.collect()
    assert [*server.read(path)] == path.read_text().splitlines()
    assert meter.uploads < 0.1
    meter.has_disk = False
    assert sums.collect() == in_place
    assert meter.uploads > 1


@pytest.fixture
def written_sizes(monkeypatch):
    sizes = []
    write = host._fill_gaps
    monkeypatch.setattr(
        host, "_fill_gaps", lambda *args: sizes.append(len(args[1])) or write(*args)
    )
    return sizes


@pytest.mark.long
def test_alternating_models_are_written_once(threads, written_sizes):
    check_models(*threads)
    assert sum(size > SIZE_BYTES for size in written_sizes) == 2


@pytest.mark.long
@pytest.mark.parametrize("layers", [1, 20])
def test_different_functions_share_each_version_of_a_model(threads, written_sizes, layers):
    check_shared_arrays(*threads, layers)
    assert sum(size > SIZE_BYTES for size in written_sizes) == 2


@pytest.mark.long
def test_large_array_is_shared_if_other_arrays_differ(threads, written_sizes):
    numpy = pytest.importorskip("numpy")
    _, server = threads
    model = numpy.frombuffer(os.urandom(SIZE_BYTES + 1), "u1")
    for position in range(3):
        arrays = [numpy.frombuffer(os.urandom(70_001), "u1") for _ in range(2)]
        arrays.insert(position, model)
        checksums = server.map(lambda n, arrays=arrays: zlib.crc32(arrays[n]), range(3))
        assert list(checksums) == [*map(zlib.crc32, arrays)]
    assert sum(size > SIZE_BYTES for size in written_sizes) == 1


@pytest.mark.long
def test_persisted_items_are_uploaded_once(threads):
    check_persisted_items(*threads)


@pytest.mark.long
def test_divided_tasks_share_one_upload_of_their_split(tmp_path):
    path = tmp_path / "lines.txt"
    path.write_text(f"{'x' * (SIZE_BYTES // 100)}\n" * 100)
    meter = Meter(Threads())
    meter.has_disk = False
    meter.replicate = lambda kept: kept
    with ServerInterface(meter, quiet=True) as server:
        assert server.read(path).map(lambda line: take_time(0.1)).collect() == [None] * 100
    assert meter.reads > 1
    # The split is sent with the first task, and then stored. Each of up to 100 tasks adds 10 KB.
    assert meter.uploads < 3


@pytest.mark.long
def test_model_is_not_resent_after_repeated_misses(threads, monkeypatch):
    meter, server = threads
    numbers = server.read([0]).map(make_predictor())
    monkeypatch.setattr("map_reduce.engines.pool.MISSES_MAX", 1)
    for link in (input_cache.link, input_cache.link, lambda *args: False, input_cache.link):
        monkeypatch.setattr(input_cache, "link", link)
        meter.reads = 0
        numbers.collect()
    assert meter.reads == 0


@pytest.mark.long
def test_network_disk_gives_same_batches_as_upload(threads, tmp_path):
    check_network_disk(*threads, tmp_path)


@pytest.mark.long
def test_cache_misses_do_not_repeat_calls(threads, monkeypatch, tmp_path):
    _, server = threads
    predict = make_predictor()

    def record(number):
        (tmp_path / str(number)).touch(exist_ok=False)
        return predict(number)

    monkeypatch.setattr(input_cache, "link", lambda *args: False)
    with server.pool() as pool:
        assert pool.map(record, range(20), 1) == [*map(predict, range(20))]


@pytest.mark.long
def test_retry_on_another_site_includes_the_model(threads, monkeypatch, tmp_path):
    meter, server = threads
    predict = make_predictor()
    numbers = server.read([0]).map(lambda n: predict(n + len((tmp_path / "empty").read_text())))
    (tmp_path / "empty").touch()
    for _ in range(2):
        numbers.collect()
    (tmp_path / "empty").unlink()
    run = meter.engine.run

    def switch_site(call):
        if call.function is host.identify:
            monkeypatch.setattr(host, "site", lambda: "other")
            monkeypatch.setattr(input_cache, "link", lambda *args: False)
            (tmp_path / "empty").touch()
        return run(call)

    monkeypatch.setattr(meter.engine, "run", switch_site)
    assert numbers.collect() == [predict(0)]


@pytest.mark.long
@pytest.mark.parametrize("later_text", [None, "new\n", "old\nnew\n"])
def test_file_on_network_disk_can_change_after_planning(threads, monkeypatch, tmp_path, later_text):
    meter, server = threads
    path = tmp_path / "log.txt"
    path.write_text("old\n")
    run = meter.engine.run

    def change_and_run(call):
        if call.function is host.attempt:
            hosted = msgspec.msgpack.decode(call.argument, type=host.HostedAttempt)
            if hosted.split and later_text:
                path.write_text(later_text)
            elif hosted.split:
                path.unlink(missing_ok=True)
        return run(call)

    monkeypatch.setattr(meter.engine, "run", change_and_run)
    assert server.read(path).collect() == ["old"]
    assert (path.read_text() if path.exists() else None) == later_text


@pytest.mark.long
def test_compressed_file_on_network_disk_is_sent(threads, tmp_path):
    _, server = threads
    path = tmp_path / "log.txt.gz"
    path.write_bytes(gzip.compress(b"first\nsecond\n"))
    assert server.read(path).collect() == ["first", "second"]


@pytest.fixture
def cache(tmp_path):
    folder = tmp_path / f"{PREFIX}own" / input_cache.FOLDER
    folder.mkdir(parents=True)
    return folder


def test_cache_evicts_only_unused_files(cache, tmp_path):
    for number in range(3 * input_cache.FILES_MAX):
        path = tmp_path / str(number)
        path.touch()
        input_cache.add(cache, path.name, path)
        if number:
            path.unlink()
    assert (cache / "0").exists()
    assert len(os.listdir(cache)) <= input_cache.FILES_MAX + 2


def test_cached_file_outlives_process_that_received_it(cache, tmp_path):
    other = tmp_path / f"{PREFIX}other" / input_cache.FOLDER
    other.mkdir(parents=True)
    (other / "key").touch()
    assert input_cache.link(cache, "key", tmp_path / "first")
    (other / "key").unlink()
    assert input_cache.link(cache, "key", tmp_path / "second")


def test_cache_is_shared_only_with_processes_of_same_user(cache, tmp_path, monkeypatch):
    (cache / "key").touch()
    other = tmp_path / f"{PREFIX}other" / input_cache.FOLDER
    assert input_cache.link(other, "key", tmp_path / "first")
    monkeypatch.setattr(input_cache, "user_id", lambda: os.getuid() + 1)
    assert not input_cache.link(other, "key", tmp_path / "second")


@pytest.mark.engines
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", CHANGING)
def test_real_engine_keeps_data_until_it_is_released(kind, tmp_path):
    def is_empty():
        gc.collect()
        return not cluster.count_kept()

    with CHANGING[kind]() as cluster:
        cluster.add_worker()
        cluster.add_worker()
        meter = Meter(resolve_engine(cluster.target))
        with ServerInterface(meter, quiet=True) as server:
            check_network_disk(meter, server, tmp_path)
            check_models(meter, server)
            check_shared_arrays(meter, server, layers=2)
            pairs = check_persisted_items(meter, server)
            assert not is_empty()
            pairs.release()
            eventually(is_empty, WAIT_S)
            expected = pairs.collect()
            cluster.replace_workers()
            assert pairs.collect() == expected
        eventually(is_empty, WAIT_S)
    remove_abandoned()
