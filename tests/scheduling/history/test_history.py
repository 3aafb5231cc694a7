"""The history of finished jobs: its files, and its replication between nodes."""

from __future__ import annotations

import math
import random
import threading
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from guards import guard

from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import perform
from map_reduce.messages import (
    PAST_JOBS_MAX,
    STAGES_MAX,
    BadRecord,
    Failure,
    GetNewPastJobIds,
    GetPastJobs,
    ListPastJobs,
    PastJob,
    Progress,
    StageProgress,
    Tally,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.history import gossip as gossip_module
from map_reduce.scheduling.history import store as store_module
from map_reduce.scheduling.history.entries import (
    PAST_BYTES_MAX,
    decode_entry,
    encode_entry,
    without_secrets,
)
from map_reduce.scheduling.history.gossip import (
    FAST_POLL_S,
    POLL_S,
    GossipCursor,
    HistoryGossip,
    fetch_missed,
    fingers,
)
from map_reduce.scheduling.history.store import (
    CURRENT_FILE,
    LINE_BYTES_MIN,
    LISTED_STAGES_MAX,
    PREVIOUS_FILE,
    History,
)
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.job_failures import SCRIPT_ABSENT
from map_reduce.system.files import read_at

NOW_S = 1_000_000.0
DAY_S = 86400.0


def job(number: int, ended_at_s: float | None = None, name: str = "words") -> PastJob:
    at_s = NOW_S + number if ended_at_s is None else ended_at_s
    return PastJob(f"{number:064x}", name, at_s - 1, at_s, 1, Progress("done"), 0)


def history(
    folder: Path, *, jobs_max: int = 10_000, days_max: float = 90.0, later: bool = False
) -> History:
    created = History(
        folder, jobs_max=jobs_max, days_max=days_max, later=later, wall_s=lambda: NOW_S
    )
    guard(created, created._lock, "_locations", "_read", "_unread", "_counted")
    return created


def pages(store: History, id_prefix: str = "") -> list[list[int]]:
    """Return the job numbers on each page of the listing."""
    result, message = [], ListPastJobs(math.inf, "", id_prefix)
    while True:
        reply = store.list_jobs(message)
        result.append([int(line.job_id, 16) for line in reply.lines])
        if not reply.more:
            return result
        message = ListPastJobs(reply.lines[-1].ended_at_s, reply.lines[-1].job_id, id_prefix)


def numbers(store: History) -> list[int]:
    return [number for page in pages(store) for number in page]


def test_history_entry_round_trips(tmp_path: Path) -> None:
    bad = BadRecord("line 3", "\x1b[2J", "ValueError: <b>")
    kept = msgspec.structs.replace(
        job(1, name="a\nb\x00"),
        failure=Failure("MapError", "no\x07", b"\x00\xff"),
        tally=Tally((("ä", 2),), 1, 0, (bad,)),
    )
    history(tmp_path).record(kept)
    reply = history(tmp_path).get_lines(GetPastJobs((kept.job_id, "0" * 64)))
    assert [*map(decode_entry, reply.lines)] == [kept]


def test_history_lookup_compares_epoch_and_end_time(tmp_path: Path) -> None:
    kept = job(1)
    past = history(tmp_path)
    assert not past.has(kept)
    past.record(kept)
    assert past.has(kept)
    assert not past.has(msgspec.structs.replace(kept, epoch=2))
    assert not past.has(msgspec.structs.replace(kept, ended_at_s=kept.ended_at_s + 1))


def test_stores_sharing_folder_see_each_others_entries(tmp_path: Path) -> None:
    entry, other = history(tmp_path), history(tmp_path)
    for number in range(6):
        (entry, other)[number % 2].record(job(number))
    assert numbers(entry) == numbers(other) == [5, 4, 3, 2, 1, 0]
    # A duplicate entry is stored only once.
    entry.add([encode_entry(job(3))])
    assert (tmp_path / CURRENT_FILE).read_bytes().count(b"words") == 6


def test_rotation_keeps_latest_jobs_and_bounds_file_size(tmp_path: Path) -> None:
    store = history(tmp_path, jobs_max=10)
    for number in range(95):
        store.record(job(number))
    assert numbers(store) == numbers(history(tmp_path, jobs_max=10)) == [*range(94, 84, -1)]
    lines = b"".join(
        (tmp_path / name).read_bytes() for name in (CURRENT_FILE, PREVIOUS_FILE)
    ).count(b"words")
    assert 10 <= lines <= 20
    assert not store.get_lines(GetPastJobs((f"{0:064x}",))).lines


def test_appending_entry_does_not_usually_read_whole_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    history(tmp_path, jobs_max=1000).add([encode_entry(job(number)) for number in range(900)])
    size_bytes = (tmp_path / CURRENT_FILE).stat().st_size
    # The file's size alone does not rule out that it has reached the entry limit.
    assert size_bytes > 1000 * LINE_BYTES_MIN
    read_bytes = 0

    def counted(descriptor: int, length_bytes: int, offset: int) -> bytes:
        nonlocal read_bytes
        data = read_at(descriptor, length_bytes, offset)
        read_bytes += len(data)
        return data

    monkeypatch.setattr("map_reduce.scheduling.history.store.read_at", counted)
    scripts = 50
    for number in range(scripts):
        history(tmp_path, jobs_max=1000).record(job(900 + number))
    assert read_bytes < scripts * size_bytes / 2


def test_entries_expire_after_retention_period(tmp_path: Path) -> None:
    store = history(tmp_path, days_max=2)
    store.record(job(1, NOW_S - 3 * DAY_S))
    store.record(job(2, NOW_S - DAY_S))
    assert numbers(store) == [2]


def test_file_with_expired_entries_is_rotated(tmp_path: Path) -> None:
    history(tmp_path).record(job(1, NOW_S - 3 * DAY_S))
    later = history(tmp_path, days_max=2)
    later.record(job(2))
    later.record(job(3))
    assert b"words" in (tmp_path / PREVIOUS_FILE).read_bytes()
    assert numbers(later) == [3, 2]


def test_truncated_line_does_not_affect_other_entries(tmp_path: Path) -> None:
    history(tmp_path).record(job(1))
    with open(tmp_path / CURRENT_FILE, "ab") as file:
        file.write(b"\n" + encode_entry(job(2))[:90])
    history(tmp_path).record(job(3))
    assert numbers(history(tmp_path)) == [3, 1]


@pytest.mark.long
def test_large_history_is_listed_in_bounded_pages(tmp_path: Path) -> None:
    store = history(tmp_path)
    store.add([encode_entry(job(number)) for number in range(10_100)])
    result = pages(store)
    assert {len(page) for page in result} == {PAST_JOBS_MAX}
    assert [number for page in result for number in page] == [*range(10_099, 99, -1)]
    assert pages(store, f"{4095:064x}"[:-1]) == [[*range(4095, 4079, -1)]]


def test_folder_creation_failure_logs_single_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "file").touch()
    store = history(tmp_path / "file" / "history")
    store.record(job(1))
    store.record(job(2))
    assert numbers(store) == []
    assert [record.levelname for record in caplog.records] == ["WARNING"]


def test_zero_job_limit_disables_history(tmp_path: Path) -> None:
    store = history(tmp_path / "history", jobs_max=0)
    assert store.record(job(1)) == b""
    assert numbers(store) == []
    assert not (tmp_path / "history").exists()


@pytest.mark.parametrize("later", [False, True])
def test_nothing_is_written_after_close(tmp_path: Path, later: bool) -> None:
    closed = history(tmp_path / "history", later=later)
    closed.close()
    closed.record(job(1))
    closed.add([encode_entry(job(2))])
    assert numbers(closed) == []
    assert not (tmp_path / "history").exists()


def test_history_is_written_even_during_interpreter_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start_no_thread(*_: object) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", start_no_thread)
    monkeypatch.setattr(threading.Thread, "is_alive", lambda thread: False)
    store = history(tmp_path, later=True)
    store.record(job(1))
    store.close()
    assert numbers(history(tmp_path)) == [1]


def test_deferred_entry_is_readable_immediately_and_after_close(tmp_path: Path) -> None:
    store = history(tmp_path, later=True)
    assert store.record(job(1)) == b""
    assert numbers(store) == [1]
    store.record(job(2))
    store.close()
    assert numbers(history(tmp_path)) == [2, 1]


def test_entry_added_during_background_write_is_flushed_on_close(tmp_path: Path) -> None:
    store = history(tmp_path, later=True)
    append = store._append

    def write(lines: Sequence[bytes]) -> None:
        append(lines)
        if not store._closing.is_set():
            store.record(job(2))
            store._closing.set()

    store._append = write  # type: ignore[method-assign]
    store.record(job(1))
    store._writer.join(10)
    assert numbers(history(tmp_path)) == [2, 1]
    store.close()


def test_duplicate_entry_is_written_once(tmp_path: Path) -> None:
    store = history(tmp_path)
    for _ in range(2):
        store.add([encode_entry(job(1))])
    assert (tmp_path / CURRENT_FILE).read_bytes().count(b'"words"') == 1


def test_deferred_entry_is_written_in_background_without_read_or_close(tmp_path: Path) -> None:
    store, written = history(tmp_path, later=True), threading.Event()
    append = store._append

    def write(lines: Sequence[bytes]) -> None:
        append(lines)
        written.set()

    store._append = write  # type: ignore[method-assign]
    store.record(job(1))
    assert written.wait(10)
    assert numbers(history(tmp_path)) == [1]
    store.close()


@pytest.mark.parametrize("text", ["a", "\x00", "ä", '"'])
def test_entry_size_is_bounded_despite_long_strings(text: str) -> None:
    long = text * 50_000
    bad = BadRecord(long[:200], long[:200], long[:500])
    full = msgspec.structs.replace(
        job(1, name=long),
        failure=Failure("MapError", long, b"x" * 100_000),
        tally=Tally(tuple((long[:100], n) for n in range(100)), 100, 0, (bad,) * 100),
    )
    line = encode_entry(full)
    assert len(line) <= PAST_BYTES_MAX
    assert b"\n" not in line
    result = decode_entry(line)
    assert result.job_id == full.job_id
    assert result.failure is not None
    assert long.startswith(result.failure.message)


def members(count: int) -> list[Member]:
    return [Member(Address("node", port), 1) for port in range(1, count + 1)]


@pytest.mark.long
def test_returning_node_fetches_each_missed_entry_once(tmp_path: Path) -> None:
    there, here = history(tmp_path / "there"), history(tmp_path / "here")
    there.add([encode_entry(job(number)) for number in range(1200)])
    here.record(job(7))
    asked: list[int] = []

    def answer(ask: Ask) -> object:
        if isinstance(ask.message, GetNewPastJobIds):
            return there.news(ask.message)
        assert isinstance(ask.message, GetPastJobs)
        asked.extend(int(job_id, 16) for job_id in ask.message.job_ids)
        return there.get_lines(ask.message)

    cursor = GossipCursor()
    (peer,) = members(1)
    # One of the first 500 entries is already known.
    for new in (499, 500, 200, 0):
        news = perform(fetch_missed(peer, cursor, here.has_final_outcome), answer)
        cursor = news.cursor
        here.add(news.lines)
        assert len(news.lines) == new
    assert numbers(here) == numbers(there)
    assert len(asked) == len(set(asked)) == 1199
    there.record(job(2000))
    assert perform(fetch_missed(peer, cursor, here.has_final_outcome), answer).lines == (
        encode_entry(job(2000)),
    )


def test_gossip_polls_every_peer_and_backs_off_when_idle(tmp_path: Path) -> None:
    there, here = history(tmp_path / "there"), history(tmp_path / "here")
    there.record(job(1))
    ring = members(3)
    asked: list[Address] = []

    def ask(ask: Ask) -> object:
        asked.append(ask.address)
        if isinstance(ask.message, GetNewPastJobIds):
            return there.news(ask.message)
        assert isinstance(ask.message, GetPastJobs)
        return there.get_lines(ask.message)

    peers: Any = SimpleNamespace(member=ring[0], ask=ask)
    gossip = HistoryGossip(here, peers, lambda: [NodeSlots(member, 1) for member in ring])
    pauses = []
    for _ in range(4):
        gossip.step()
        pauses.append(gossip.pause_s)
    assert numbers(here) == [1]
    assert set(asked) == {member.address for member in ring[1:]}
    assert pauses == [FAST_POLL_S, FAST_POLL_S, POLL_S, POLL_S]


@pytest.mark.parametrize(("count", "most"), [(1, 0), (2, 1), (5, 3), (100, 7)])
def test_gossip_reaches_all_nodes_in_logarithmic_number_of_rounds(count: int, most: int) -> None:
    ring = members(count)
    fewest = {ring[0]}
    rounds = 0
    while len(fewest) < count:
        fewest |= {member for member in ring if fewest & set(fingers(member, ring))}
        rounds += 1
    assert len(list(fingers(ring[0], ring))) == most
    assert rounds <= most


def pipeline(number: int, stage_name: str) -> PastJob:
    stage = StageProgress(stage_name, "done", 1.0, 10**5, 10**5, 10**12, 10**12, 10**14, 1e4 / 3)
    progress = Progress("done", stages=(stage,) * STAGES_MAX)
    return msgspec.structs.replace(job(number), progress=progress)


@pytest.mark.parametrize("letter", ["x", "𝔵", "\0"])
def test_entry_with_many_long_stage_names_keeps_stages_and_error(letter: str) -> None:
    failure = Failure("MapError", "why " * 200)
    line = encode_entry(msgspec.structs.replace(pipeline(1, letter * 80), failure=failure))
    kept = decode_entry(line)
    assert len(line) <= PAST_BYTES_MAX
    assert (kept.name, kept.failure) == ("words", failure)
    assert [stage.items for stage in kept.progress.stages] == [10**12] * STAGES_MAX
    assert kept.progress.stages[0].name.startswith(letter)


def test_secrets_are_redacted_from_stage_names() -> None:
    stored = without_secrets(pipeline(1, "count_by('https://me:hunter2@host/a?b=c')"))
    assert stored.progress.stages[0].name == "count_by('https://host/a?…')"


def test_page_size_is_bounded_by_total_stage_count(tmp_path: Path) -> None:
    kept = history(tmp_path)
    for number in range(20):
        kept.record(pipeline(number, "map"))
    page = kept.list_jobs(ListPastJobs(math.inf, "", ""))
    assert page.more
    assert len(page.lines) * STAGES_MAX == LISTED_STAGES_MAX


def test_only_provisional_entry_can_be_replaced(tmp_path):
    def end_at(at_s, failure=None):
        return msgspec.structs.replace(job(1, NOW_S + at_s), failure=failure)

    def read(store):
        return [*map(decode_entry, store.get_lines(GetPastJobs((job_id,))).lines)]

    store, job_id = history(tmp_path), job(1).job_id
    for at_s in (5, 7, 6):
        store.record(end_at(at_s, SCRIPT_ABSENT))
    assert (read(store), store.has_final_outcome(job_id)) == ([end_at(7, SCRIPT_ABSENT)], False)
    seen = store.news(GetNewPastJobIds(0, 0))
    for later in (end_at(2), end_at(8, SCRIPT_ABSENT), end_at(9)):
        store.record(later)
    assert store.news(GetNewPastJobIds(seen.incarnation, seen.upto)).job_ids == (job_id,)
    for reader in (store, history(tmp_path)):
        assert (read(reader), reader.has_final_outcome(job_id), pages(reader)) == (
            [end_at(2)],
            True,
            [[1]],
        )


def test_missed_entries_are_fetched_once_page_by_page(tmp_path, monkeypatch):
    monkeypatch.setattr(store_module, "PAST_JOBS_MAX", 5)
    monkeypatch.setattr(gossip_module, "PAST_LINES_MAX", 2)
    there, here = history(tmp_path / "there"), history(tmp_path / "here")
    there.add([encode_entry(job(number)) for number in range(12)])
    here.record(job(7))
    batches, cursor = [], GossipCursor(-1, 99)

    def respond(ask):
        if isinstance(ask.message, GetNewPastJobIds):
            return there.news(ask.message)
        batches.append([int(job_id, 16) for job_id in ask.message.job_ids])
        return there.get_lines(ask.message)

    for _ in range(4):
        lines, cursor = perform(fetch_missed(*members(1), cursor, here.has_final_outcome), respond)
        here.add(lines)
    assert batches == [[0, 1], [2, 3], [4], [5, 6], [8, 9], [10, 11]]
    assert cursor.upto == 12
    assert pages(here) == [[11, 10, 9, 8, 7], [6, 5, 4, 3, 2], [1, 0]]
    assert pages(here, job(3).job_id) == [[3]]


def test_polling_node_sees_every_new_or_replaced_entry_in_order(tmp_path):
    for seed in range(3):
        rng, store = random.Random(seed), history(tmp_path / str(seed))
        model, cursor = {}, GetNewPastJobIds(0, 0)
        for _ in range(15):
            changed = []
            for number in rng.sample(range(8), 2):
                failure = SCRIPT_ABSENT if rng.random() < 0.7 else None
                new = msgspec.structs.replace(
                    job(number, NOW_S + rng.randrange(5)), failure=failure
                )
                store.record(new)
                old = model.get(number)
                if not old or (old.failure and (not failure or new.ended_at_s > old.ended_at_s)):
                    model[number] = new
                    changed.append(new.job_id)
            news = store.news(cursor)
            cursor = GetNewPastJobIds(news.incarnation, news.upto)
            assert news.job_ids == tuple(changed)
            assert numbers(store) == sorted(model, key=lambda n: (model[n].ended_at_s, n))[::-1]


def test_gossip_polls_soon_while_alone_and_slowly_after_a_rejection(tmp_path):
    me, peer = members(2)
    nodes = [NodeSlots(me, 1)]
    peers = SimpleNamespace(member=me, ask=lambda ask: None)
    gossip = HistoryGossip(history(tmp_path), peers, lambda: nodes)
    gossip.step()
    assert gossip.pause_s == FAST_POLL_S
    nodes.append(NodeSlots(peer, 1))
    gossip.step()
    assert gossip.pause_s == POLL_S


def test_oversized_entry_loses_only_as_much_as_necessary():
    replace, large = msgspec.structs.replace, "x" * PAST_BYTES_MAX
    bad, failure = BadRecord("here", "record", "error"), Failure("E", "message", b"e", "out", b"c")
    tally = Tally((("count", 1),), skipped=(bad,), warnings=(("kind", "text"),))
    entry = replace(job(1), failure=failure, tally=tally, command="python words.py")
    no_records = replace(tally, skipped=())
    bare = replace(entry, tally=no_records, failure=Failure("E", "message"))
    for changes, expected in [
        (
            {"tally": replace(tally, stacks=(("a", 1.0), (large, 1.0)))},
            replace(entry, tally=replace(tally, stacks=(("a", 1.0),))),
        ),
        ({"tally": replace(tally, skipped=(bad, replace(bad, record=large)))}, entry),
        (
            {"failure": replace(failure, exception=large.encode())},
            replace(bare, failure=replace(failure, exception=b"")),
        ),
        (
            {"failure": replace(failure, call=large.encode())},
            replace(bare, failure=Failure("E", "message", output="out")),
        ),
        ({"failure": replace(failure, output=large)}, bare),
        (
            {"failure": replace(failure, message=large)},
            replace(bare, failure=Failure("E", large[: len(large) // 2])),
        ),
        (
            {"failure": None, "tally": replace(tally, warnings=(*tally.warnings, ("kind", large)))},
            replace(bare, failure=None),
        ),
    ]:
        assert decode_entry(encode_entry(replace(entry, **changes))) == expected


def test_full_history_accepts_only_jobs_newer_than_its_oldest(tmp_path):
    store = history(tmp_path, jobs_max=3)
    for number, expected in (5, [5]), (3, [5, 3]), (2, [5, 3, 2]), (1, [5, 3, 2]), (4, [5, 4, 3]):
        store.record(job(number))
        assert numbers(store) == expected


def test_entries_of_deleted_file_are_forgotten(tmp_path):
    store = history(tmp_path)
    store.record(job(1))
    (tmp_path / CURRENT_FILE).rename(tmp_path / PREVIOUS_FILE)
    store.record(job(2))
    assert numbers(store) == [2, 1]
    (tmp_path / PREVIOUS_FILE).unlink()
    assert store.list_jobs(ListPastJobs(math.inf, "", "")).known == 1
    assert [store.has_final_outcome(job(number).job_id) for number in (1, 2)] == [False, True]
