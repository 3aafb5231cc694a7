"""Long polls: which requests a node keeps open, how many, and when it responds."""

from __future__ import annotations

import resource
from unittest.mock import Mock

import pytest

from map_reduce.messages import (
    HOLD_S_MAX,
    BuildBlocks,
    GetCheck,
    GetJob,
    GetLoopEvents,
    KeepPartsAlive,
    Message,
    Ping,
    Request,
)
from map_reduce.messages.loops import KeepLoopAlive, keep_alive_name
from map_reduce.messages.timeouts import CUT_OFF_S_MAX
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.scheduling.master.long_poll import (
    DESCRIPTORS_PER_POLL,
    HOLDS_MAX,
    LongPoll,
    LongPolls,
    holds_max,
)


class Board:
    """A ``LongPolls`` instance, with a set of the jobs that have pending updates."""

    def __init__(self, holds_max: int = 3) -> None:
        self.changes = ChangeListeners()
        self.news: set[str] = set()
        self.holds = LongPolls(
            self.changes,
            lambda message: message.job_id in self.news,
            self.news.__contains__,
            holds_max=holds_max,
        )
        self.woken: list[str] = []

    def hold(self, body: Message) -> LongPoll | None:
        return self.holds.try_hold(Request("", None, body))

    def held(self, name: str, hold_s: float = 1.0) -> LongPoll:
        hold = self.hold(GetJob(name, hold_s=hold_s))
        assert hold is not None
        hold.set_waker(lambda: self.woken.append(name))
        return hold

    def is_empty(self) -> bool:
        return not self.holds._open and not self.changes._waiting


@pytest.mark.parametrize("body", [GetJob("a"), GetCheck("a"), Ping()], ids=repr)
def test_request_without_wait_time_is_not_held(body: Message) -> None:
    board = Board()
    assert board.hold(body) is None
    assert board.is_empty()


@pytest.mark.parametrize("body", [GetJob("a", hold_s=1.0), GetCheck("a", 1.0)], ids=repr)
def test_request_is_not_held_if_update_is_already_available(body: Message) -> None:
    board = Board()
    board.news.add("a")
    assert board.hold(body) is None
    assert board.is_empty()


def test_change_wakes_only_matching_waiters_once() -> None:
    board = Board()
    holds = [board.held(name) for name in ("a", "b", "a")]
    board.changes.notify("a")
    board.changes.notify("a")
    assert board.woken == ["a", "a"]
    for hold in holds:
        hold.end()
        hold.end()
    board.changes.notify("b")
    assert board.woken == ["a", "a"]
    assert board.is_empty()


def test_change_before_callback_registration_is_not_missed() -> None:
    board = Board()
    hold = board.hold(GetCheck("a", 1.0))
    assert hold is not None
    board.changes.notify("a")
    hold.set_waker(lambda: board.woken.append("at once"))
    assert board.woken == ["at once"]


def test_change_during_initial_check_is_not_missed() -> None:
    board = Board()

    def look(message: GetJob) -> bool:
        # The change occurs after the check, but before the wait starts.
        board.changes.notify(message.job_id)
        return False

    hold = LongPolls(board.changes, look, bool, holds_max=1).try_hold(
        Request("", None, GetJob("a", hold_s=1.0))
    )
    assert hold is not None
    hold.set_waker(lambda: board.woken.append("at once"))
    assert board.woken == ["at once"]


def test_number_of_long_polls_is_bounded() -> None:
    board = Board(holds_max=2)
    first, _ = board.held("a"), board.held("b")
    assert board.hold(GetJob("c", hold_s=1.0)) is None
    assert board.hold(GetCheck("c", 1.0)) is None
    first.end()
    board.held("c")


def test_long_poll_duration_is_capped() -> None:
    assert Board().held("a", hold_s=10 * HOLD_S_MAX).hold_s == HOLD_S_MAX


def test_close_wakes_all_long_polls_and_accepts_no_more() -> None:
    board = Board()
    holds = [board.held("a"), board.held("b")]
    board.holds.close()
    assert sorted(board.woken) == ["a", "b"]
    assert board.hold(GetJob("c", hold_s=1.0)) is None
    for hold in holds:
        hold.end()
    assert board.is_empty()


def test_error_in_initial_check_leaks_no_long_poll() -> None:
    board = Board()

    def faulty(message: GetJob) -> bool:
        raise ValueError("a defect")

    holds = LongPolls(board.changes, faulty, bool, holds_max=1)
    with pytest.raises(ValueError, match="a defect"):
        holds.try_hold(Request("", None, GetJob("a", hold_s=1.0)))
    assert not holds._open
    assert board.is_empty()


@pytest.mark.parametrize(
    ("descriptors", "holds"),
    [
        (256, 256 // DESCRIPTORS_PER_POLL),
        (1 << 20, HOLDS_MAX),
        (resource.RLIM_INFINITY, HOLDS_MAX),
    ],
)
def test_long_poll_limit_leaves_most_file_descriptors_free(
    descriptors: int, holds: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (descriptors, descriptors))
    assert holds_max() == holds


def test_each_kind_of_request_is_held_under_its_name_and_time_limit() -> None:
    long_s, busy = 1e6, {"build"}
    polls = LongPolls(
        ChangeListeners(), bool, bool, lambda message: not busy, busy.__contains__, holds_max=9
    )
    cases = [
        (GetLoopEvents("loop", 1, 0, 0, hold_s=long_s), "loop", HOLD_S_MAX),
        (KeepLoopAlive("loop", 1, hold_s=long_s), keep_alive_name("loop", 1), CUT_OFF_S_MAX),
        (Mock(BuildBlocks, hold_s=long_s), "build", HOLD_S_MAX),
        (KeepPartsAlive("script", hold_s=long_s), "script", CUT_OFF_S_MAX),
    ]
    cases[2][0].name = "build"
    for body, name, hold_s in cases:
        assert not polls.is_held(name)
        poll = polls.try_hold(Request("", None, body))
        assert (poll.name, poll.hold_s, polls.is_held(name)) == (name, hold_s, True)
    assert polls.list_names("scr") == ("script",)
    busy.clear()
    is_held = [polls.try_hold(Request("", None, body)) is not None for body, _, _ in cases]
    assert is_held == [False, False, False, True]
