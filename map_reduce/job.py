"""The public classes that describe a job and its options."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import force_setattr

from map_reduce import files
from map_reduce.calls import CallPolicy, Retry, choose_policy, is_async
from map_reduce.errors import ConfigError, FunctionError, shown
from map_reduce.files import *  # noqa: F403
from map_reduce.util.redaction import redact_links

__all__ = ["Cache", "Job", "MapFunction", "Options", "ReduceFunction", "Skip"]
__all__ += files.__all__

MapFunction = Callable[[Any, Any], Any]
"""A function ``map(key, value)`` that returns or yields (key, value) pairs."""

ReduceFunction = Callable[[Any, list[Any]], Any]
"""A function ``reduce(key, values)`` that returns the key's result.

The values are in the same order as in a sequential run.
"""

TIMEOUT_S_MIN = 0.1
TIMEOUT_S_MAX = 7 * 86400.0
MEMORY_MB_MIN = 128
MEMORY_MB_MAX = 1 << 20
PER_NODE_MAX = 1024
TTL_S_MAX = 365 * 86400.0
PRIORITY_MIN = 0.01
PRIORITY_MAX = 100.0


class Skip(msgspec.Struct, frozen=True):
    """Skip bad records up to a limit. If there are more, the job fails.

    Pass exactly one of the two arguments.

    For example::

        options = Options(on_bad_record=Skip(up_to=10))

    Args:
        up_to: the maximum number of records and keys to skip, counted together for the whole job.
        share: the maximum fraction to skip, applied to records and to keys separately. 0.01 is 1%.

    Raises:
        ConfigError: neither or both are given, or the value is out of range.
    """

    up_to: int | None = None
    share: float | None = None

    def __post_init__(self) -> None:
        if (self.up_to is None) == (self.share is None):
            raise ConfigError(
                "Skip takes either up_to or share, as in Skip(up_to=10) or Skip(share=0.01)"
            )
        if self.up_to is not None and not (type(self.up_to) is int and self.up_to >= 0):
            raise ConfigError(
                f"Skip(up_to={self.up_to!r}): the number of records that can be skipped must be a "
                "whole number, at least 0"
            )
        if self.share is not None and not (_is_number(self.share) and 0 <= self.share <= 1):
            raise ConfigError(
                f"Skip(share={self.share!r}): the fraction of records that can be skipped must be "
                "between 0 and 1"
            )

    def __str__(self) -> str:
        return f"skip:{self.up_to}" if self.share is None else f"skip:{100 * self.share:g}%"

    @staticmethod
    def parse(text: str) -> Skip | None:
        """Parse "skip", "skip:10" or "skip:1%", or return None for "fail".

        Raises:
            ConfigError: the string has any other form.
        """
        if text == "fail":
            return None
        if text == "skip":
            return Skip(share=1.0)
        if match := re.fullmatch(r"skip:(\d+)", text):
            return Skip(up_to=int(match[1]))
        if match := re.fullmatch(r"skip:(\d+(?:\.\d+)?)%", text):
            return Skip(share=float(match[1]) / 100)
        raise ConfigError(
            "on_bad_record must be 'fail', 'skip:10' (up to ten), 'skip:1%' or 'skip' (any "
            f"number), got {text!r}"
        )


class Cache(msgspec.Struct, frozen=True, kw_only=True):
    """Enable the cache, and declare dependencies that the library cannot detect.

    See ``docs/reference/cache.md``.

    For example::

        options = Options(cache=Cache(files="stopwords.txt", values={"model": "small"}))

    Args:
        files: files, folders or patterns that the cache cannot see the functions read. If their
            content changes, everything is mapped again.
        values: any other data that the results depend on, such as the name of a model.
        version: replaces the fingerprint of the code. Edits to the functions, and to anything they
            use, are then ignored until you change the version.
        take_over: a code, or a list of codes, from a warning about results that were cached before
            a move or another change. The step then reuses those results. An error about a changed
            file also offers a code that repeats its calls.
        per_item: True to also store each slow call under its function and its item. A later run
            then reuses the result wherever the item is, such as in an edited file. Use it only if
            each function's result depends on nothing but its item.

    Raises:
        ConfigError: an argument has the wrong type.
    """

    files: Sequence[str | os.PathLike[str]] | str | os.PathLike[str] = ()
    values: Any = None
    version: str | int | None = None
    take_over: Sequence[str] | str = ()
    per_item: bool = False

    def __post_init__(self) -> None:
        files = [self.files] if isinstance(self.files, str | os.PathLike) else self.files
        if not isinstance(files, list | tuple) or not all(
            isinstance(path, str | os.PathLike) for path in files
        ):
            raise ConfigError(
                f"Cache(files={shown(self.files)}): files must be a path or a list of paths"
            )
        force_setattr(self, "files", tuple(map(os.fspath, files)))
        if self.version == "" or type(self.version) not in (str, int, type(None)):
            raise ConfigError(
                f"Cache(version={shown(self.version)}): version must be a non-empty string or a "
                'whole number, such as "2"'
            )
        codes = [self.take_over] if isinstance(self.take_over, str) else self.take_over
        if not isinstance(codes, list | tuple) or not all(
            isinstance(code, str) and re.fullmatch(r"[0-9a-f]+", code) for code in codes
        ):
            raise ConfigError(
                f"Cache(take_over={shown(self.take_over)}): take_over must be the code from the "
                "warning about cached results, or a list of such codes. estimate() shows the "
                "code without making any calls"
            )
        force_setattr(self, "take_over", tuple(codes))
        if type(self.per_item) is not bool:
            raise ConfigError(
                f"Cache(per_item={shown(self.per_item)}): per_item must be True or False"
            )


class _KeywordOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The keyword-only fields of :class:`Options`.

    They are in a separate base class because stored pickles of a user's :class:`Options` subclass
    have the subclass's fields directly after ``calls_max``.
    """

    divide_by_time: bool = False
    separate_items: bool | None = None


KEYWORD_OPTIONS = _KeywordOptions.__struct_fields__


class Options(_KeywordOptions, frozen=True):
    """The settings of a job, a pipeline or :meth:`ServerInterface.map`.

    ``docs/reference/options.md`` lists them in a table.

    For example::

        options = Options(on_bad_record="skip:1%", timeout_s=30)
        numbers = server.read(["1", "2"], options=options).map(int).collect()

    Args:
        on_bad_record: "fail" (the default) fails the job at the first bad record. To skip bad
            records, pass a limit: ``Skip(up_to=10)`` or "skip:10" for a number,
            ``Skip(share=0.01)`` or "skip:1%" for a fraction, or "skip" for no limit.
        timeout_s: the maximum number of seconds for one record or key, or ``math.inf`` for no
            limit. Defaults to the cluster's ``MR_MAX_TASK_TIMEOUT``. For ``server.map`` and
            executors, there is no limit by default.
        memory_mb_max: the maximum memory of a worker process, in MiB. If a node has a lower limit,
            that limit applies.
        backups: whether to start a second copy of a slow task on another node. Pipelines default to
            false, and ``startup`` to the cluster's ``MR_BACKUPS``.
        priority: the job's weight when jobs compete for slots, from 0.01 to 100. A job with
            priority 2 gets twice as many slots as one with the default priority of 1.
        result_ttl_s: the number of seconds to keep results after the job ends. Defaults to each
            node's ``MR_RESULT_TTL``. If neither is set, results are kept for a week, or for an hour
            after they were fetched or saved.
        profile: whether to measure the time spent in your functions. :meth:`JobHandle.explain`
            shows the profile.
        cache: True or a :class:`Cache` to store the outputs of ``map`` and reuse those of earlier
            runs (``docs/reference/cache.md``).
        concurrency: the maximum number of concurrent calls of ``map`` in the whole job
            (``docs/reference/calls.md``).
        rate: the maximum rate of calls of ``map`` in the whole job, such as "600/min".
        retry: how to retry a failed call of ``map``: a :class:`Retry`, or the maximum number of
            attempts.
        workers_per_node: the maximum number of worker processes for the job on each node. Use it if
            each worker holds a large model, for example (``docs/reference/workers-and-gpus.md``).
        gpus_per_worker: the number of GPUs reserved for each worker process. The job runs only on
            nodes that have enough GPUs.
        on_package_mismatch: what to do if a node is missing a package that the job uses, or has a
            different version: "warn" (the default), "fail" before anything runs, or "ignore". A job
            is rejected if it definitely needs a package that no node has
            (``docs/reference/what-workers-see.md``).
        seed: an integer seed. Each item and key then gets its own random numbers, which are the
            same in every run and on any cluster (``docs/reference/random-numbers.md``).
        calls_max: the maximum number of calls of ``map`` in the job, including retries
            (``docs/reference/calls.md``).
        divide_by_time: True if your program does not depend on where tasks end. Idle workers then
            share more kinds of work, but saved files and stored parts can differ from run to run
            (``docs/reference/inputs.md``).
        separate_items: has no effect, because only the item that fails is skipped. False is an
            error in a pipeline with ``on_bad_record`` (``docs/reference/errors.md``).

    Raises:
        ConfigError: an option is out of range; the message names it.
    """

    on_bad_record: str | Skip = "fail"
    timeout_s: float | None = None
    memory_mb_max: int | None = None
    backups: bool | None = None
    priority: float = 1.0
    result_ttl_s: float | None = None
    profile: bool = False
    cache: bool | Cache = False
    concurrency: int | None = None
    rate: str | None = None
    retry: Retry | int | None = None
    workers_per_node: int | None = None
    gpus_per_worker: int = 0
    on_package_mismatch: str = "warn"
    seed: int | None = None
    calls_max: int | None = None

    def __post_init__(self) -> None:
        if self.seed is not None:
            if isinstance(self.seed, bool) or not hasattr(self.seed, "__index__"):
                raise ConfigError(
                    f"seed must be a whole number, such as 42, got {shown(self.seed)}"
                )
            force_setattr(self, "seed", int(self.seed))
        choose_policy(None, self.concurrency, self.rate, self.retry, calls_max=self.calls_max)
        if not isinstance(self.on_bad_record, str | Skip):
            raise ConfigError(
                "on_bad_record must be 'fail', Skip(up_to=10) or Skip(share=0.01), got "
                f"{self.on_bad_record!r}"
            )
        if isinstance(self.on_bad_record, str):
            force_setattr(self, "on_bad_record", Skip.parse(self.on_bad_record) or "fail")
        timeout_s = self.timeout_s
        memory_mb = self.memory_mb_max
        if timeout_s not in (None, math.inf) and not (
            _is_number(timeout_s) and TIMEOUT_S_MIN <= timeout_s <= TIMEOUT_S_MAX
        ):
            raise ConfigError(
                f"timeout_s must be between {TIMEOUT_S_MIN:g} and {TIMEOUT_S_MAX:g} seconds, or "
                f"math.inf for no limit, got {timeout_s!r}"
            )
        if memory_mb is not None and not (
            type(memory_mb) is int and MEMORY_MB_MIN <= memory_mb <= MEMORY_MB_MAX
        ):
            raise ConfigError(
                f"memory_mb_max must be a whole number of MiB between {MEMORY_MB_MIN} and "
                f"{MEMORY_MB_MAX}, got {memory_mb!r}"
            )
        if not (_is_number(self.priority) and PRIORITY_MIN <= self.priority <= PRIORITY_MAX):
            raise ConfigError(
                f"priority must be a number between {PRIORITY_MIN:g} and {PRIORITY_MAX:g}, got "
                f"{self.priority!r}"
            )
        ttl_s = self.result_ttl_s
        if ttl_s is not None and not (_is_number(ttl_s) and 1 <= ttl_s <= TTL_S_MAX):
            raise ConfigError(
                f"result_ttl_s must be between 1 and {TTL_S_MAX:g} seconds, got {ttl_s!r}"
            )
        workers = self.workers_per_node
        gpus = self.gpus_per_worker
        if workers is not None and not (type(workers) is int and 1 <= workers <= PER_NODE_MAX):
            raise ConfigError(
                f"workers_per_node must be a whole number from 1 to {PER_NODE_MAX}, got {workers!r}"
            )
        if not (type(gpus) is int and 0 <= gpus <= PER_NODE_MAX):
            raise ConfigError(
                f"gpus_per_worker must be a whole number from 0 to {PER_NODE_MAX}, got {gpus!r}"
            )
        if self.on_package_mismatch not in ("warn", "fail", "ignore"):
            raise ConfigError(
                "on_package_mismatch must be 'warn', 'fail' or 'ignore', got "
                f"{shown(self.on_package_mismatch)}"
            )
        for name in ("profile", "divide_by_time"):
            if type(value := getattr(self, name)) is not bool:
                raise ConfigError(f"{name} must be True or False, got {value!r}")
        for name in ("backups", "separate_items"):
            if (value := getattr(self, name)) is not None and type(value) is not bool:
                raise ConfigError(f"{name} must be True, False or None, got {value!r}")
        if not isinstance(self.cache, bool | Cache):
            raise ConfigError(
                f"cache must be True, False or a map_reduce.Cache(…), got {shown(self.cache)}. To "
                "choose the cache folder, set MR_CACHE_FOLDER"
            )

    @property
    def caching(self) -> Cache | None:
        """The job's cache settings, or None if it does not use the cache."""
        if self.cache is True:
            return Cache()
        return self.cache or None

    @property
    def skip(self) -> Skip | None:
        """The limit on skipped records, or None if the first bad record fails the job."""
        return self.on_bad_record if isinstance(self.on_bad_record, Skip) else None


def check_options(options: object) -> Options:
    """Return ``options`` unchanged, or raise ConfigError if it is not an :class:`Options`."""
    if not isinstance(options, Options):
        raise ConfigError(
            f"options must be a map_reduce.Options, got {shown(options)}; {_options_hint(options)}"
        )
    return options


def check_combiner(reduce: object, combine: object) -> None:
    """Raise FunctionError if ``combine`` is a built-in reducer incompatible with ``reduce``."""
    if combine is None or combine is reduce:
        return
    # Imported lazily, because few jobs have a separate combiner.
    from map_reduce.reducers import Reducer

    if isinstance(combine, Reducer) and not combine.plain:
        raise FunctionError(
            f"{combine!r} cannot be the combiner of another reduce function, which could not "
            "distinguish combined values from the values that map returns. Pass it as reduce "
            "instead: it needs no separate combiner"
        )


def _options_hint(options: object) -> str:
    """Return a hint on how to turn an invalid ``options`` argument into an :class:`Options`."""
    names = Options.__struct_fields__
    if isinstance(options, dict) and options.keys() <= set(names):
        inside = ", ".join(f"{name}={shown(value)}" for name, value in options.items())
        return f"write Options({inside})"
    return f"Options(…) takes {', '.join(names)}"


def _is_number(value: object) -> bool:
    return type(value) in (int, float) and math.isfinite(value)  # type: ignore[arg-type]


class Job(msgspec.Struct, frozen=True):
    """The functions and settings of a MapReduce job.

    Args:
        map: called as ``map(key, value)`` for every input record. It returns or yields (key, value)
            pairs.
        reduce: called as ``reduce(key, values)`` for every distinct key. It can also be one of
            :mod:`map_reduce.reducers`, which need no combiner, or a dict of reducers, which gives
            each key a dict of results under the same names.
        combine: called as ``combine(key, values)`` on part of a key's values, in order, any number
            of times. Its result replaces them, so less data is shuffled. It must not change what
            ``reduce`` returns.
        name: the name to show in status and progress displays.
        options: the job's settings.
        sort: whether to sort the results by key (``docs/guides/startup.md``).
        sort_values: True to sort each key's values before they are passed to ``reduce``, or a key
            function to sort them by, as for :func:`sorted`.
        save_as: the format in which the nodes write files for :meth:`JobHandle.save`: "jsonl",
            "text", "csv", "lines" or "parquet". Such a job has no other results.

    Raises:
        FunctionError: one of the functions is not callable, or a dict of reducers is invalid.
        ConfigError: ``options``, ``sort``, ``sort_values`` or ``save_as`` has an invalid value.
    """

    map: MapFunction
    reduce: ReduceFunction | Mapping[Any, Any]
    combine: ReduceFunction | None = None
    name: str = ""
    options: Options = Options()
    sort: bool = False
    sort_values: bool | Callable[[Any], Any] = False
    save_as: str = ""

    def __post_init__(self) -> None:
        if self.save_as:
            # Imported lazily, because a loop saves no files.
            from map_reduce.writers.formats import TASK_FORMATS, check_format

            check_format(self.save_as, TASK_FORMATS)
        check_options(self.options)
        if type(self.sort_values) is not bool and not callable(self.sort_values):
            raise ConfigError(
                "sort_values must be True, False or a function that returns the sort key of a "
                f"value, got {self.sort_values!r}"
            )
        if type(self.sort) is not bool:
            raise ConfigError(f"sort must be True or False, got {self.sort!r}")
        if isinstance(self.reduce, Mapping):
            # Imported lazily, because few jobs use a dict of reducers.
            from map_reduce.reducers import as_reducer

            reducer = as_reducer(self.reduce)
            combine: object = self.combine
            if combine is self.reduce:
                force_setattr(self, "combine", reducer)
            force_setattr(self, "reduce", reducer)
        for role in ("map", "reduce", "combine"):
            function = getattr(self, role)
            if not callable(function) and not (role == "combine" and function is None):
                raise FunctionError(
                    f"{role} must be a function, not {type(function).__name__} ({shown(function)})"
                )
        for role in ("reduce", "combine", "sort_values"):
            if is_async(getattr(self, role)):
                raise FunctionError(
                    f"{role} is an async function, but only map can be one. To make a call for "
                    "each key, pass this job's handle as the input of another job"
                )
        check_combiner(self.reduce, self.combine)
        if not self.name:
            name = getattr(self.map, "__qualname__", type(self.map).__name__)
            force_setattr(self, "name", name)
        if isinstance(self.name, str):
            force_setattr(self, "name", redact_links(self.name))

    @property
    def call_policy(self) -> CallPolicy | None:
        """The limits and retries for calls of ``map``, or None if it is called directly."""
        options = self.options
        return choose_policy(
            self.map, options.concurrency, options.rate, options.retry, calls_max=options.calls_max
        )
