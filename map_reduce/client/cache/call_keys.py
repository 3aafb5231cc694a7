"""Computes the cache keys for the results of managed calls (``docs/internals/calls.md``).

Under such a key, workers look up each call result by the content of its item. So the key depends
only on the function, and not on its call limits, its input, or other steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from types import FunctionType
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce._version import PYTHON
from map_reduce.cache.store import CacheStore, EntryOwner
from map_reduce.client.cache.code_warnings import (
    NAMESPACE_HINT,
    CachedCode,
    list_changed_parts,
    warn_about_invalidated_results,
)
from map_reduce.client.cache.feeds import ENTRY_FORMAT, CachedFeed
from map_reduce.client.cache.last_run import (
    FeedRun,
    load_last_run,
    load_run_metadata,
    save_run,
    save_run_metadata,
)
from map_reduce.client.cache.lookup import CacheLookup
from map_reduce.client.cache.plan_fingerprints import Fingerprinter
from map_reduce.client.cache.renamed_functions import Namesake
from map_reduce.errors import shortened
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.fingerprints import Fingerprint, combine_parts, describe_change
from map_reduce.fingerprints.names import FOLDER_PART
from map_reduce.fingerprints.walk import ROLE_PART, UNKNOWN_PART
from map_reduce.job import Options
from map_reduce.messages import derive_key
from map_reduce.messages.entry_names import LAST_RUN_NOTE, has_old_call_results
from map_reduce.pickling.ownership import unwrap_transparent
from map_reduce.plan.labels import StepLabel
from map_reduce.plan.plan import CallItems, PipelinePlan
from map_reduce.session.cluster import Session
from map_reduce.util.user_warnings import warn

STEP_NUMBERS = 64
"""How many step numbers to try when searching for call results under a numbered key."""

_VERSION_PART = "the version"

_PARTS_NOT_COVERED_BY_VERSION = (
    "the version of Python",
    "the file ",
    "the folder ",
    "the declared values",
)
"""Prefixes of the fingerprint parts that affect the key even if the step has a version.

A change in one of these parts does not lead to a ``take_over`` offer.
"""

_KEYS_RUN_IN_PROCESS: set[str] = set()
"""The cache keys of the managed calls that this process has run."""

LOOP_STAGE = 2
"""The stage number under which every release records a loop's last run."""


class CachedCalls(NamedTuple):
    """The cache key and fingerprint of one stage's managed calls.

    Attributes:
        stage: the number of the stage, or a negative number for a fused step.
        name: the name of the step, or "map".
        versioned_step: the step's name and source location, if it has its own version.
        function_name: identifies a named function by its name, its file, and the dependencies that
            the user has declared.
    """

    stage: int
    name: str
    fingerprint: Fingerprint
    key: str
    versioned_step: str = ""
    function_name: str = ""

    @property
    def code(self) -> CachedCode:
        return CachedCode(self.fingerprint, [self.key], "calls", self.versioned_step)

    @property
    def feed(self) -> CachedFeed:
        return CachedFeed(self.stage, 0, self.fingerprint, (), ())

    @property
    def _function_key(self) -> str:
        return derive_key(ENTRY_FORMAT, LAST_RUN_NOTE, self.function_name)

    def describe_change(self, store: CacheStore, job_name: str) -> str:
        """Describe why the last run's call results cannot be reused, or return "" if they can."""
        last = load_last_run(store, job_name, self.feed)
        change = last and describe_change(last.parts, FeedRun.of(self.feed).parts)
        return f"{self.name} differs from its last run: {change}" if change else ""

    def find_last_run(self, store: CacheStore, job_name: str) -> FeedRun | None:
        """Return the record of the last run, with the key of its results, or None if unknown."""
        last = load_last_run(store, job_name, self.feed)
        # The job's name depends on its action and its input length, so the last run may have had
        # another name. Fall back to the record that is stored for the function.
        if last is None:
            last = load_run_metadata(store, self._function_key, FeedRun)
        return last and replace(last, keys=last.keys or [self._derive_key(last)])

    def warn_if_results_not_reused(self, store: CacheStore, job_name: str) -> None:
        """Warn if the last run's call results are still cached, but this run cannot reuse them.

        This warns even about a code edit, because programs can turn the warning into an error to
        avoid paying for the calls again. Call this before :meth:`record_run`.
        """
        last = self.find_last_run(store, job_name)
        if last is None or store.find([self.key]):
            return
        before = last.parts
        now = FeedRun.of(self.feed).parts
        is_sweep = not _KEYS_RUN_IN_PROCESS.isdisjoint(last.keys)
        if (changed := _list_unexpected_changes(before, now, is_sweep=is_sweep)) and store.find(
            last.keys
        ):
            hints = [NAMESPACE_HINT] if self.fingerprint.namespaces.issuperset(changed) else []
            warn_about_invalidated_results(job_name, before, now, changed, *hints)

    def _derive_key(self, last: FeedRun) -> str:
        """Reconstruct the last run's key, assuming that the declared dependencies were the same."""
        names = self.fingerprint.parts.keys()
        digest = combine_parts({name: part for name, part in last.parts.items() if name in names})
        declared = self.fingerprint.digest[len(digest) :]
        return derive_call_key(self.fingerprint._replace(digest=digest + declared))

    def find_last_results(self, store: CacheStore, job_name: str) -> Iterator[Namesake]:
        """Yield the last run's results, if that run had the same functions and the same version."""
        parts = self.fingerprint.parts
        last = load_last_run(store, job_name, self.feed)
        if last is None or last.parts.keys() != FeedRun.of(self.feed).parts.keys():
            return
        if all(last.parts[part] == parts[part] for part in parts if part.startswith("the version")):
            digest = combine_parts({part: last.parts[part] for part in parts})
            key = self._derive_key(last)
            has_moved = last.parts.get(FOLDER_PART) != parts.get(FOLDER_PART)
            yield Namesake(digest, [key], {FOLDER_PART: b""} if has_moved else {})

    def record_run(self, store: CacheStore, job_name: str, job_id: str) -> None:
        """Record the function's fingerprint, so that the next run can report what has changed."""
        owner = EntryOwner(job_id, job_name)
        _KEYS_RUN_IN_PROCESS.add(self.key)
        run = FeedRun.of(self.feed, [self.key])
        save_run(store, owner, self.feed, run)
        if self.function_name:
            save_run_metadata(store, owner, self._function_key, LAST_RUN_NOTE, run)

    def record_columns(self, store: CacheStore, owner: EntryOwner, columns: Iterable[Any]) -> None:
        """Record the columns of the rows that the function receives.

        Warns if the function has cached results, but has never been called with these columns.
        """
        key = derive_key(ENTRY_FORMAT, "columns", self.key)
        names = [repr(name) for name in columns if type(name) is str]
        earlier = load_run_metadata(store, key, list[list[str]]) or []
        if not names or names in earlier:
            return
        if earlier and store.find([self.key]):
            changed = ", ".join(sorted({*names} ^ {*earlier[-1]})) or "their order"
            warn(
                f"{self.name} calls these rows again, because its stored results are for rows with "
                f"other columns (changed: {shortened(changed)}). To use those results, stop this "
                "run and restore the columns. With a step such as "
                'with_column("label", function, "text"), only the named columns count'
            )
        save_run_metadata(store, owner, key, LAST_RUN_NOTE, [*earlier, names])


def _list_unexpected_changes(
    before: Mapping[str, bytes], now: Mapping[str, bytes], *, is_sweep: bool
) -> list[str]:
    """Return the changed fingerprint parts that the user should be warned about.

    Returns [] if the user evidently wants new results, or if another warning explains the change.

    Args:
        is_sweep: whether the last run also happened in this process, as in a parameter sweep.
    """
    changed = list_changed_parts(before, now)
    if _VERSION_PART in changed or any(UNKNOWN_PART in name for name in changed):
        return []
    if _VERSION_PART in now:
        return [name for name in changed if name.startswith(_PARTS_NOT_COVERED_BY_VERSION)]
    is_other_callable = any(name.startswith(ROLE_PART) for name in changed)
    is_other_function = is_other_callable and before.keys() != now.keys()
    return [] if is_other_function or (is_other_callable and is_sweep) else changed


class _CallStep(NamedTuple):
    stage: int
    name: str
    function: Any
    version: str | None
    label: StepLabel


def describe_calls(stage: int, function: Any, lookup: CacheLookup) -> CachedCalls:
    """Return the cache key of a job's map calls. Raises ConfigError for a missing dependency."""

    def describe() -> dict[int, CachedCalls]:
        fingerprint = Fingerprinter(lookup).fingerprint_functions([function])
        return {stage: CachedCalls(stage, "map", fingerprint, derive_call_key(fingerprint))}

    return _choose_names(describe, lookup)[stage]


def describe_steps(pipeline: PipelinePlan, lookup: CacheLookup) -> dict[int, CachedCalls]:
    """Return the keys of a plan's ``list_calls``. Raises ConfigError for a missing dependency."""
    steps = []
    for number, call in pipeline.list_calls().items():
        name = pipeline.stages[number - 1].name if number > 0 else call.label.name
        steps.append(_CallStep(number, name, call.function, call.policy.version, call.label))
    return _choose_names(partial(_describe_steps, steps, lookup), lookup)


def list_old_files(
    session: Session, pipeline: PipelinePlan, options: Options
) -> dict[int, list[str]]:
    """Return the names of the files of call results that earlier releases stored, by stage."""
    session.check_usable()
    steps = describe_steps(pipeline, CacheLookup(session, "", options))
    found = session.cache.find({calls.key for calls in steps.values()})
    return {
        stage: names
        for stage, calls in steps.items()
        if stage > 0
        if (names := [e.name for e in found.get(calls.key, ()) if has_old_call_results(e.name)])
    }


def check_namesakes(
    session: Session, options: Options, calls: Iterable[tuple[str, CallItems]]
) -> None:
    """Raise ConfigError if a version would mix the results of two of a run's named steps.

    A job checks only its own steps, and ``take``, ``limit`` and ``persist`` run several jobs.
    """
    assert options.caching is not None
    has_version = options.caching.version is not None
    versioned = [
        (step, call)
        for step, call in calls
        if call.policy.version is not None or (has_version and is_named_function(call.function))
    ]
    if len(versioned) < 2:
        return
    lookup = CacheLookup(session, "", options)
    fingerprinter = Fingerprinter(lookup)
    for step, call in versioned:
        fingerprint = fingerprinter.fingerprint_functions([call.function], call.policy.version)
        lookup.names.check_unique(call.function, fingerprint, step)


def describe_loop(loop: LoopFunction, version: str | None, lookup: CacheLookup) -> CachedCalls:
    """Return the cache key of a loop's calls. Raises ConfigError for a missing dependency.

    The key is the same as for a pipeline that reads the loop's items and maps them.
    """
    step = _CallStep(LOOP_STAGE, lookup.job_name, loop.function, version, loop.label)
    return _choose_names(partial(_describe_steps, [step], lookup), lookup)[LOOP_STAGE]


def _choose_names(
    describe: Callable[[], dict[int, CachedCalls]], lookup: CacheLookup
) -> dict[int, CachedCalls]:
    described = describe()
    chosen = [
        lookup.names.choose([calls.code], calls.find_last_results(lookup.store, lookup.job_name))
        for calls in described.values()
    ]
    return describe() if any(chosen) else described


def _describe_steps(steps: Sequence[_CallStep], lookup: CacheLookup) -> dict[int, CachedCalls]:
    cache = lookup.cache
    store = lookup.store
    fingerprinter = Fingerprinter(lookup)
    described: dict[int, CachedCalls] = {}
    first_by_digest: dict[bytes, Fingerprint] = {}
    for number, name, function, version, label in steps:
        fingerprint = fingerprinter.fingerprint_functions([function], version)
        first = first_by_digest.setdefault(fingerprint.digest, fingerprint)
        has_namesake = first.ignored != fingerprint.ignored
        has_own_name = is_named_function(function)
        key = derive_call_key(fingerprint)
        if version is not None or has_own_name:
            lookup.names.check_unique(function, fingerprint, label.text)
        if version is None and cache.version is not None and not has_own_name:
            own = derive_call_key(fingerprint, label.number)
            key = own if has_namesake else _find_numbered_key(store, fingerprint, own)
        step = "" if version is None else label.text
        function_name = ""
        if has_own_name:
            file = unwrap_transparent(function).__globals__.get("__file__")
            function_name = ascii((file, function.__qualname__, fingerprinter.declared.digest))
        described[number] = CachedCalls(number, name, fingerprint, key, step, function_name)
    return described


def is_named_function(function: Any) -> bool:
    """Return whether a callable is a ``def`` that its name alone identifies, unlike a closure."""
    function = unwrap_transparent(function)
    return isinstance(function, FunctionType) and "<" not in function.__qualname__


def derive_call_key(fingerprint: Fingerprint, step_number: int = 0) -> str:
    """Return the key of a function's call results."""
    return derive_key("calls", ENTRY_FORMAT, PYTHON, fingerprint.digest, step_number)


def _find_numbered_key(store: CacheStore, fingerprint: Fingerprint, own: str) -> str:
    """Return the numbered key that has results for this function, or else its unnumbered key.

    With ``Cache(version=…)``, the key of a lambda, closure or partial has a step number if it was
    stored while an earlier step had a namesake, or by release 0.3.0. Steps may have been added or
    removed since, so several numbers are tried.
    """
    keys = [own, *(derive_call_key(fingerprint, number) for number in range(STEP_NUMBERS))]
    found = store.find(set(keys))
    return next((key for key in keys if key in found), derive_call_key(fingerprint))
