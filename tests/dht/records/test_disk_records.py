"""Records on disk: crashes at any byte, damage, full disks, two processes on one folder."""

import subprocess
import sys
import threading

import pytest
from faulty_folder import FaultyFolder
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.dht.records import disk_store
from map_reduce.dht.records.disk_store import JOURNAL, SET_ASIDE, DiskRecordStore, open_records
from map_reduce.dht.records.journal_format import (
    ENTRIES_AT,
    MAGIC,
    DamagedJournal,
    JournalHeader,
    decode,
    encode_entry,
    encode_mark,
    encode_start,
)
from map_reduce.dht.records.paxos import Held
from map_reduce.errors import ConfigError
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.records import Ballot, RecordState, Replica

ME = Member(Address("n", 1), 1)


def held(name: str, number: int, size: int = 3) -> Held:
    ballot = Ballot(0, number, ME)
    members = ((Replica(Address("n", 1), 2),),)
    return Held(name, ballot, ballot, RecordState(b"v" * size, members, 0, number, (ballot,)))


@pytest.fixture(autouse=True)
def compacts_often(monkeypatch):
    monkeypatch.setattr(disk_store, "COMPACT_BYTES_MIN", ENTRIES_AT + 500)


@pytest.mark.long
@given(data=st.data())
def test_synced_records_survive_any_crash(data):
    def pick(low, high):
        return data.draw(st.integers(low, high))

    folder = FaultyFolder()
    store = DiskRecordStore(folder)
    identity, incarnation = store.identity, store.incarnation
    # A crash can leave the last synced value of a record, or any later value.
    possible = {name: [Held(name)] for name in "abc"}
    for number in range(1, data.draw(st.integers(1, 25))):
        name = data.draw(st.sampled_from("abc"))
        place = store.append(held(name, number, data.draw(st.sampled_from((1, 20, 600)))))
        possible[name].append(next(one for one in store.held() if one.name == name))
        if data.draw(st.booleans()):
            store.sync(place)
            possible = {name: [values[-1]] for name, values in possible.items()}
        if data.draw(st.integers(0, 4)) == 0:
            folder = folder.crash(pick)
            # Reopen the store with a clock that has been set back.
            store = DiskRecordStore(folder, now_ns=5)
            assert store.identity == identity
            assert store.incarnation > incarnation
            incarnation = store.incarnation
            found = {one.name: one for one in store.held()}
            for name, values in possible.items():
                assert found.get(name, Held(name)) in values
                possible[name] = [found.get(name, Held(name))]


@given(data=st.data(), room=st.integers(0, 60))
def test_full_disk_fails_store_without_losing_synced_records(data, room):
    def pick(low, high):
        return data.draw(st.integers(low, high))

    folder = FaultyFolder()
    store = DiskRecordStore(folder)
    identity = store.identity
    folder.operations_max = folder.operations + room
    vouched: dict[str, Held] = {}
    latest: dict[str, list[Held]] = {}
    failed = False
    for number in range(1, 30):
        one = held("abc"[number % 3], number)
        latest.setdefault(one.name, []).append(one)
        try:
            store.sync(store.append(one))
        except OSError:
            failed = True
        else:
            assert not failed, "it goes on after a failure"
            vouched[one.name] = one
            latest[one.name] = [one]
    assert failed
    store = DiskRecordStore(folder.crash(pick))
    assert store.identity == identity
    found = {one.name: one for one in store.held()}
    for name in vouched:
        assert found[name] in latest[name]


def test_store_keeps_failing_after_disk_error():
    folder = FaultyFolder()
    store = DiskRecordStore(folder)
    place = store.append(held("a", 1))
    folder.operations_max = folder.operations
    with pytest.raises(OSError, match="No space left"):
        store.sync(place)
    folder.operations_max = float("inf")
    for call in (lambda: store.sync(place), lambda: store.append(held("a", 2))):
        with pytest.raises(OSError, match="No space left"):
            call()


def test_renew_rewrites_all_records_after_disk_error():
    folder = FaultyFolder()
    store = DiskRecordStore(folder)
    store.sync(store.append(held("a", 1)))
    folder.operations_max = folder.operations
    with pytest.raises(OSError, match="No space left"):
        store.append(held("b", 1))
    known = [held("a", 1), held("b", 1)]
    with pytest.raises(OSError, match="No space left"):
        store.renew(known)
    with pytest.raises(OSError, match="No space left"):
        store.append(held("c", 1))
    folder.operations_max = float("inf")
    store.renew(known)
    store.sync(store.append(held("c", 2)))
    again = DiskRecordStore(folder.crash(lambda low, high: low))
    assert again.identity == store.identity
    assert {*again.held()} == {*known, held("c", 2)}
    store.close()
    with pytest.raises(OSError, match="was closed"):
        store.renew(known)


def test_torn_write_at_any_byte_preserves_earlier_entries():
    header = JournalHeader(7, 8)
    first = encode_start(header) + encode_entry(held("a", 1)) + encode_entry(held("b", 2))
    last = encode_entry(held("a", 3))
    mark = encode_mark(len(first))
    whole = first[:4096] + mark + first[4096 + len(mark) :] + last
    for size in range(len(first), len(whole)):
        journal = decode(whole[:size])
        assert journal == (header, (held("a", 1), held("b", 2)), size - len(first))
    assert decode(whole) == (header, (held("b", 2), held("a", 3)), 0)
    for size in [*range(0, len(first), 97), len(first) - 1]:
        with pytest.raises(DamagedJournal):
            decode(whole[:size])


@given(data=st.data())
def test_bit_flips_are_detected_or_harmless(data):
    folder = FaultyFolder()
    store = DiskRecordStore(folder)
    for number in range(1, 5):
        place = store.append(held("abc"[number % 3], number))
    store.sync(place)
    good = {one.name: one for one in store.held()}
    content = bytearray(folder.read(JOURNAL))
    interesting = st.one_of(
        st.integers(0, 120), st.integers(4090, 4115), st.integers(ENTRIES_AT, len(content) - 1)
    )
    at = data.draw(st.one_of(interesting, st.integers(0, len(content) - 1)))
    content[at] ^= 1 << data.draw(st.integers(0, 7))
    damaged = FaultyFolder({JOURNAL: bytes(content)})
    try:
        reopened = DiskRecordStore(damaged)
    except ConfigError:
        # A flipped bit in the version field looks like a different format version.
        assert len(MAGIC) <= at < len(MAGIC) + 2
        return
    if reopened.identity == store.identity:
        assert {one.name: one for one in reopened.held()} == good
    else:
        assert reopened.held() == ()
        assert damaged.read(SET_ASIDE) == bytes(content)


def test_corrupt_journal_is_quarantined_and_replica_starts_empty(tmp_path, caplog):
    store = open_records(tmp_path)
    store.sync(store.append(held("a", 1)))
    store.close()
    content = bytearray((tmp_path / JOURNAL).read_bytes())
    content[ENTRIES_AT + 20] ^= 1
    (tmp_path / JOURNAL).write_bytes(content)
    again = open_records(tmp_path)
    assert again.identity != store.identity
    assert again.held() == ()
    again.sync(again.append(held("b", 1)))
    again.close()
    assert "are damaged" in caplog.text
    assert (tmp_path / SET_ASIDE).read_bytes() == content
    once_more = open_records(tmp_path)
    assert (once_more.identity, once_more.held()) == (again.identity, (held("b", 1),))
    once_more.close()


def test_missing_journal_results_in_new_identity(tmp_path):
    store = open_records(tmp_path)
    store.close()
    (tmp_path / JOURNAL).unlink()
    again = open_records(tmp_path)
    assert again.identity != store.identity
    again.close()


def test_journal_of_other_version_is_rejected_and_not_overwritten(tmp_path):
    (tmp_path / JOURNAL).write_bytes(MAGIC + b"2\n" + bytes(ENTRIES_AT))
    with pytest.raises(ConfigError, match="another version of map-reduce"):
        open_records(tmp_path)
    assert (tmp_path / JOURNAL).read_bytes().startswith(MAGIC + b"2\n")


def test_folder_cannot_be_opened_by_two_stores(tmp_path):
    store = open_records(tmp_path)
    with pytest.raises(ConfigError, match="in use by another node"):
        open_records(tmp_path)
    store.close()
    open_records(tmp_path).close()


def test_folder_lock_is_released_when_owner_is_killed(tmp_path):
    program = (
        "import sys; from pathlib import Path; from map_reduce.dht.records.disk_store import "
        "open_records; s = open_records(Path(sys.argv[1])); print(s.identity, flush=True); "
        "sys.stdin.read()"
    )
    command = [sys.executable, "-c", program, str(tmp_path)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:
        identity = int(process.stdout.readline())
        with pytest.raises(ConfigError, match="MR_DATA_FOLDER"):
            open_records(tmp_path)
        process.kill()
        process.wait()
    store = open_records(tmp_path)
    assert store.identity == identity
    store.close()


def test_folder_creation_error_includes_path(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match=f"cannot keep records in {tmp_path / 'file'}"):
        open_records(tmp_path / "file")


class SlowFolder(FaultyFolder):
    """A folder that blocks the first fsync of a record until ``go_on`` is set."""

    def __init__(self):
        super().__init__()
        self.syncs = 0
        self.held_up = threading.Event()
        self.go_on = threading.Event()

    def create(self, name):
        file = super().create(name)
        really = file.sync

        def sync():
            self.syncs += 1
            # The first fsync is for creating the empty journal.
            if self.syncs == 2:
                self.held_up.set()
                assert self.go_on.wait(30)
            really()

        file.sync = sync
        return file


def test_concurrent_writers_share_fsync():
    folder = SlowFolder()
    store = DiskRecordStore(folder)
    threads = [threading.Thread(target=store.sync, args=(store.append(held("a", 1)),))]
    threads[0].start()
    assert folder.held_up.wait(30)
    for number in range(2, 8):
        place = store.append(held("a", number, 1))
        threads.append(threading.Thread(target=store.sync, args=(place,)))
        threads[-1].start()
    folder.go_on.set()
    for thread in threads:
        thread.join(30)
    # Allow the initial fsync, the blocked one, one shared by the other writers, and one more.
    assert folder.syncs <= 4
    assert DiskRecordStore(folder.crash(lambda low, high: low)).held() == (held("a", 7, 1),)


def test_compaction_keeps_journal_size_bounded(tmp_path):
    store = open_records(tmp_path)
    sizes = []
    for number in range(1, 300):
        store.sync(store.append(held("abc"[number % 3], number, 50)))
        sizes.append((tmp_path / JOURNAL).stat().st_size)
    assert max(sizes) < ENTRIES_AT + 2000
    expected = store.held()
    store.close()
    again = open_records(tmp_path)
    assert again.held() == expected
    again.close()
