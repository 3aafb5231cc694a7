"""Decides what happens to the cached result of a managed call if one of its files has changed.

The call is repeated, unless the step has call limits and the item does not name the file. Such a
step stops, and offers two ``take_over`` codes: one keeps the results, and the other repeats them.

A code contains the time of its offer, and covers only earlier results and earlier changes. So it
needs no stored state, and a code that stays in a script does not accept the next edit.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Sequence
from functools import cache
from typing import Literal

from msgspec.structs import replace

from map_reduce.errors import ConfigError, shortened
from map_reduce.execution.calls.journal import make_result_id
from map_reduce.fingerprints.file_states import (
    DIGESTED_BYTES_MAX,
    MISSING,
    has_changed,
    read_change_time_ns,
    read_state,
)
from map_reduce.messages.cache import derive_key
from map_reduce.messages.call_cache import CachedCallResult, FileRole, FileState
from map_reduce.messages.calls import FileRules

PAID_BYTES_MAX = 1 << 30
"""Size up to which a paid call's files are digested, so that a copy of them repeats no call."""

PATH_CHARACTERS_MAX = 300

CHECK_DIGITS = 6

_Choice = Literal["keep", "repeat"]
_CHOICES: tuple[_Choice, ...] = ("keep", "repeat")


def get_digest_limit(rules: FileRules) -> int:
    """Return the size up to which the content of a step's files is compared."""
    return PAID_BYTES_MAX if rules.is_paid else DIGESTED_BYTES_MAX


def describe_change(state: FileState) -> str:
    """Return a clause such as "the file 'prompt.txt' has changed"."""
    path = os.fsdecode(state.path)
    noun = "folder" if state.role == FileRole.LISTED or os.path.isdir(path) else "file"
    verb = "has appeared" if state.stamp == MISSING else "has changed"
    shown = shortened(repr(path), PATH_CHARACTERS_MAX)
    return f"the {noun} {shown} {verb if os.path.exists(path) else 'is missing'}"


class FileCheck:
    """Checks the files of one function's cached results, as this process sees them.

    Args:
        key: the cache key of the results.
        step: names the step in errors.
        is_dry: whether to describe an error in ``change`` instead of raising it, for an estimate.

    Attributes:
        change: describes the first change that has caused a call, or is "".
    """

    def __init__(
        self, rules: FileRules, key: str = "", step: str = "", *, is_dry: bool = False
    ) -> None:
        self.change = ""
        self.rules = rules
        self._key = key
        self._step = step
        self._is_dry = is_dry
        self._has_changed = cache(has_changed)

    def forget_files(self) -> None:
        """Inspect each file again. Until then, results that share a file share one inspection."""
        self._has_changed.cache_clear()

    def is_current(self, stored: CachedCallResult) -> bool:
        return not any(map(self._has_changed, stored.files))

    def list_changed(self, stored: CachedCallResult) -> list[FileState]:
        return [*filter(self._has_changed, stored.files)]

    def resolve(self, outdated: Sequence[CachedCallResult]) -> CachedCallResult | None:
        """Return the result to keep for an item that has only outdated ones, or None to call it.

        A kept result is a copy with the files' current states, which must be stored.

        Raises:
            ConfigError: the user has to choose.
        """
        newest_first = sorted(outdated, key=lambda stored: -stored.stored_at_ms)
        stored = next(filter(self._needs_choice, newest_first), None)
        if stored is not None:
            changed = self.list_changed(stored)
            choice, offered_ms = self._find_choice(stored, changed)
            if choice == "keep":
                return self._refresh(stored, offered_ms)
            if choice is None:
                self._stop(changed)
        self.change = self.change or describe_change(self.list_changed(newest_first[0])[0])
        return None

    def _needs_choice(self, stored: CachedCallResult) -> bool:
        changed = self.list_changed(stored)
        return self.rules.is_paid and not any(self._is_new_input(stored, one) for one in changed)

    def _is_new_input(self, stored: CachedCallResult, state: FileState) -> bool:
        """Return whether a change proves that the item itself differs."""
        if state.role != FileRole.ITEM:
            return False
        path = os.fsdecode(state.path)
        # Release 0.11.0 stored no time, and its stamps cover only a part of a large folder.
        if not stored.stored_at_ms and os.path.isdir(path):
            return False
        # On a cluster, only this node can be missing the file.
        return self.rules.is_local or os.path.exists(path)

    def _find_choice(
        self, stored: CachedCallResult, changed: Sequence[FileState]
    ) -> tuple[_Choice | None, int]:
        """Return the user's latest choice that covers a result, and the time of its offer."""
        offers = [
            (offered_ms, choice)
            for code in self.rules.codes
            for offered_ms in [int(code[:-CHECK_DIGITS] or "0", 16)]
            for choice in _CHOICES
            if code == self._derive_code(choice, offered_ms)
        ]
        if not offers:
            return None, 0
        offered_ms, choice = max(offers)
        is_covered = max(stored.stored_at_ms, _read_change_time_ms(changed)) <= offered_ms
        return (choice if is_covered else None), offered_ms

    def _derive_code(self, choice: _Choice, offered_ms: int) -> str:
        return f"{offered_ms:x}{derive_key(self._key, choice, str(offered_ms))[:CHECK_DIGITS]}"

    def _refresh(self, stored: CachedCallResult, offered_ms: int) -> CachedCallResult:
        limit = get_digest_limit(self.rules)
        files = tuple(
            read_state(os.fsdecode(one.path), one.role, limit) if self._has_changed(one) else one
            for one in stored.files
        )
        return replace(stored, id=make_result_id(b"%d %d" % (stored.id, offered_ms)), files=files)

    def _stop(self, changed: Sequence[FileState]) -> None:
        # The clock of a file server can be ahead of this one.
        offered_ms = max(time.time_ns() // 10**6, _read_change_time_ms(changed))
        keep, repeat = (self._derive_code(choice, offered_ms) for choice in _CHOICES)
        text = (
            f"{describe_change(changed[0])}, so cached results can be outdated. A step with call "
            "limits repeats them only with your consent. If they are still right, keep them: add "
            f'take_over="{keep}" to your Cache(…) for one run, or pass --take-over in the '
            f'shell. To repeat the calls whose files have changed, pass take_over="{repeat}" '
            "instead. If you restore the file, the results are reused"
        )
        if self._is_dry:
            self.change = self.change or text
        elif self.rules.is_local or os.path.exists(changed[0].path):
            raise ConfigError(f"{self._step}: {text}")
        else:
            # With this cause, the task is tried on other nodes, which can have the file.
            missing = FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
            raise ConfigError(f"{self._step}: {text}") from missing


def _read_change_time_ms(states: Sequence[FileState]) -> int:
    return max(map(read_change_time_ns, states)) // 10**6
