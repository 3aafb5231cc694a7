"""A worker's copy of a memmap stays in sync with its file, without unnecessary reads."""

import itertools
import math
import pickle
import time

import pytest

np = pytest.importorskip("numpy")

from map_reduce.pickling import buffers, memmaps  # noqa: E402
from map_reduce.pickling.process_state import PROCESS  # noqa: E402
from map_reduce.system import pages  # noqa: E402

pytestmark = pytest.mark.filterwarnings("error:.*memmap")


@pytest.fixture(params=["C", "F"])
def stored(request, tmp_path):
    return np.memmap(tmp_path / "stored", "i8", "w+", shape=(700, 300), order=request.param)


@pytest.fixture
def send(tmp_path, monkeypatch):
    """Return a function that loads an array from a mapped file, as a worker does."""
    for name in ("is_worker", "write_memmaps", "with_current_memmaps", "has_written_memmaps"):
        monkeypatch.setattr(PROCESS, name, getattr(PROCESS, name))
    monkeypatch.setattr(memmaps, "_watched", [])
    monkeypatch.setattr(memmaps, "REFRESH_TIME_FRACTION", 1e-12)
    PROCESS.is_worker = True
    # Use a new file each time, because Windows cannot overwrite a file that is still mapped.
    numbers = itertools.count()

    def send_array(array):
        load, arguments = memmaps.reduce_array(array)
        memory, path = [], tmp_path / f"sent-{next(numbers)}"
        data = pickle.dumps(arguments, 5, buffer_callback=memory.append)
        path.write_bytes(bytes(64) + bytes(memory[0].raw()))
        return load(*pickle.loads(data, buffers=[memoryview(buffers.map_file(path))[64:]]))

    return send_array


@pytest.fixture
def compared(monkeypatch):
    """A list that records the size of each compared block."""
    sizes, are_equal = [], memmaps._are_equal
    monkeypatch.setattr(
        memmaps, "_are_equal", lambda one, other: sizes.append(one.nbytes) or are_equal(one, other)
    )
    return sizes


@pytest.mark.parametrize("has_page_map", [True, False])
def test_flushing_memmap_copy_does_not_overwrite_other_writes(
    stored, send, monkeypatch, has_page_map
):
    if not has_page_map:
        monkeypatch.setattr(pages, "_pagemap_tracks_writes", lambda: False)
    expected = np.zeros(stored.shape, "i8")
    stored[1, 1] = expected[1, 1] = 9
    # The second index is just past the end of a block, in a page that starts inside that block.
    for place in ((0, 0), (110, 0), (0, 47), (-1, -1)):
        copy = send(stored)
        stored[0, 1] = expected[0, 1] = expected[0, 1] + 1
        copy[place] = expected[place] = 5
        memmaps.write_changes()
        assert np.array_equal(stored, expected)


@pytest.mark.linux
def test_only_blocks_that_were_written_to_are_compared(stored, send, compared):
    copy = send(stored)
    assert copy.sum() == 0
    memmaps.write_changes()
    assert compared == []
    copy[0, 0] = 1
    memmaps.write_changes()
    assert len(compared) == 1


def test_calls_that_were_submitted_together_read_the_file_once(stored, send, compared):
    copy = send(stored)
    stored[-1, -1] = 3
    submitted_s = time.time() - 1
    with memmaps.refreshing_copies(submitted_s):
        assert copy[-1, -1] == 3
    compared.clear()
    with memmaps.refreshing_copies(submitted_s):
        assert compared == []


def test_a_call_sees_what_the_script_wrote_before_it_was_submitted(stored, send):
    copy = send(stored)
    for stored[5, 5] in (1, 2, 0):
        with memmaps.refreshing_copies(time.time()):
            assert copy[5, 5] == stored[5, 5]


def test_queued_call_sees_writes_of_other_workers(stored, send):
    reader, writer = send(stored), send(stored)
    other_worker = memmaps._watched.pop()
    for value in (1, 2, 3):
        writer[5, 5] = value
        other_worker.write_changes()
        with memmaps.refreshing_copies(-math.inf):
            assert reader[5, 5] == value


def test_two_copies_in_a_worker_see_each_others_writes(stored, send):
    reader, writer = send(stored), send(stored[:600])
    for value in (1, 2):
        with memmaps.refreshing_copies(-math.inf):
            assert reader[5, 5] == value - 1
            writer[5, 5] = value
