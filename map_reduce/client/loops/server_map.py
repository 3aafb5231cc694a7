"""Implements ``server.map``: validates its arguments, and chooses how to run its items.

The script sends the items directly to workers (``map_loop.py``), unless the call needs a feature
that only jobs have (``windows.py``).
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, islice, repeat
from typing import Any

from msgspec.structs import replace

from map_reduce import maps
from map_reduce.calls import CallPolicy
from map_reduce.client.inputs.items.chunking import is_standard_collection, stable_items
from map_reduce.client.inputs.items.lengths import count_items
from map_reduce.client.inputs.items.snapshots import ItemSnapshot
from map_reduce.client.loops import map_loop
from map_reduce.client.loops.batch_feeder import BatchFeeder
from map_reduce.client.loops.call_feeder import CallFeeder
from map_reduce.client.loops.changed_inputs import (
    read_ahead,
    read_on_demand,
    watch_for_missed_items,
)
from map_reduce.client.loops.context import LoopContext, without_time_limit
from map_reduce.client.loops.dependencies import BatchDependencies
from map_reduce.client.loops.feeder import SINGLE_ITEMS, LoopInput
from map_reduce.client.loops.functions import pickle_code
from map_reduce.client.loops.run import LoopRun
from map_reduce.client.loops.threaded_input import ThreadedInput
from map_reduce.client.pipeline import arguments
from map_reduce.client.pipeline.changed_variables import capture_variables, check_variables
from map_reduce.client.reporting.failures import check_picklable
from map_reduce.errors import ConfigError, FunctionError
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.execution.pipeline import spreading
from map_reduce.job import Job, Options, Skip
from map_reduce.messages.calls import CallLimits
from map_reduce.plan.labels import StepLabel
from map_reduce.session.cluster import Session
from map_reduce.util.size_meter import SCALARS
from map_reduce.util.user_warnings import get_collected_warnings, warning_scope

REPEATED_BYTES_MIN = 1 << 20
"""Minimum size at which a repeated array is sent only once, instead of with every batch."""


def map_items(
    context: LoopContext,
    function: Callable[..., Any],
    iterables: Sequence[Iterable[Any]],
    ordered: bool,
    options: Options | None,
    limits: Mapping[str, Any],
    *,
    default: Any,
    read_in_thread: bool = False,
) -> Iterator[Any]:
    """Validate the arguments eagerly, and return an iterator; see :meth:`ServerInterface.map`."""
    name = arguments.name_call("map", arguments.check_function("map", function, can_be_async=True))
    length = count_items(iterables)
    place = arguments.find_user_line()
    check = partial(check_variables, capture_variables(function), name, place)
    if len(iterables) > 1:
        iterables, arrays = _extract_repeated_arrays(iterables)
        function = spreading.spread(function, arrays)
    options = arguments.check_pipeline_options(without_time_limit(options))
    has_default = default is not ...
    if has_default and options.skip is None:
        # A failed item is skipped, and the loop substitutes the default for it.
        options = replace(options, on_bad_record=Skip(share=1.0))
    # Caching whole chunks would also cache a failure, but the next run must retry the failed item.
    is_managed = has_default and bool(options.cache)
    policy = arguments.choose_step_policy("map", function, **limits, is_managed=is_managed)
    # A call stream receives its items while it runs, but an engine cannot deliver messages to a
    # running attempt.
    has_calls_on_engine = policy is not None and context.session.uses_engine
    needs_jobs = has_calls_on_engine or (
        policy is None and (options.cache or maps.is_ready_made(function))
    )
    if needs_jobs:
        if read_in_thread:
            raise ConfigError(_describe_read_in_thread_error(name, function, has_calls_on_engine))
        from map_reduce.client.loops import windows

        step = windows.MapStep(name, function, {**limits, "default": default}, policy, check)
        return windows.map_in_windows(
            context.pipelines(), step, iterables, length, options, ordered
        )
    label = StepLabel(1, f"step 1, {name} at {place}")
    retry = None if policy is None else policy.retry
    dedupes = False if policy is None else policy.dedupe
    loop = LoopFunction(function, label, retry, dedupes=dedupes)
    loop.checks_order = not options.divide_by_time
    loop.has_version = policy is not None and policy.version is not None
    if options.seed is not None:
        from map_reduce.client.pipeline.planning.seed_paths import create_first_seeder

        loop.seeder = create_first_seeder(options.seed, name)
    # No master runs this job. It carries the function and the options, so that a loop can use the
    # code that pickles and replays jobs.
    job = Job(loop, loop, None, name, options)
    input_class = ThreadedInput if read_in_thread else LoopInput
    reads_ahead = bool(options.cache or dedupes)
    loop_input = input_class(
        stable_items(*iterables, read=read_ahead if reads_ahead else read_on_demand),
        length,
        start_singly=_needs_single_item_batches(iterables, length),
        can_change=not all(map(is_standard_collection, iterables)),
    )
    loop_input.on_end = watch_for_missed_items(name, iterables, reads_ahead=reads_ahead)
    # The run starts when the first result is requested, and only if there is an item.
    start = partial(_start, context.session, job, loop, policy, loop_input, default, check)
    return map_loop.MapLoop(context, job, loop_input, start, default).results(ordered)


def _describe_read_in_thread_error(
    name: str, function: Callable[..., Any], is_on_engine: bool
) -> str:
    if is_on_engine:
        reason = "call limits on Dask, Ray or Spark"
        remedy = "use a map-reduce cluster"
    elif maps.is_ready_made(function):
        reason = "a built-in map function"
        remedy = "pass your own function"
    else:
        reason = "the cache but no call limits"
        remedy = "add a limit such as retry=1"
    return (
        f"{name}: read_in_thread=True does not work with {reason}, because such a loop runs as "
        f"jobs, which need their items before they start. Remove the argument, or {remedy}"
    )


def _needs_single_item_batches(iterables: Sequence[Iterable[Any]], length: int | None) -> bool:
    """Return whether each of the first items needs a batch of its own.

    A batch is a single pickle, so an object that occurs in several of its items or results is
    shared between those calls. A long collection that starts with plain values, such as numbers, is
    batched from the start.
    """
    if (
        length is None
        or length <= SINGLE_ITEMS + 1
        or not all(map(is_standard_collection, iterables))
    ):
        return True
    first = chain.from_iterable(islice(iterable, SINGLE_ITEMS) for iterable in iterables)
    return not SCALARS.issuperset(map(type, first))


def _find_packages(item: Any) -> set[str]:
    """Return the packages that a worker imports to unpickle an item or its tuple elements.

    The function alone does not reveal them. For example, a function that processes data frames
    often does not refer to pandas.
    """
    item = item.value if type(item) is ItemSnapshot else item
    fields = item if issubclass(type(item), tuple) else [item]
    kinds = {type(field.value if type(field) is ItemSnapshot else field) for field in fields}
    return {str(kind.__module__).partition(".")[0] for kind in kinds}


def _start(
    session: Session,
    job: Job,
    loop: LoopFunction,
    policy: CallPolicy | None,
    items: LoopInput,
    default: Any,
    check: Callable[[], None],
) -> map_loop.StartedRun:
    """Pickle the function, and start a run with the feeder for batches or for call streams."""
    check()
    session.check_usable()
    stand_in = default if policy is not None and policy.calls_max == 0 else ...
    # Start the workers while the function is being pickled. With the cache, do not start them yet,
    # because all results may be cached.
    if not job.options.cache:
        session.expect_work(items.length)
    with warning_scope():
        if policy is not None and not job.options.cache:
            arguments.warn_of_unused_version(loop.label.text, policy)
        try:
            code, avoided = pickle_code(session, job, loop.function, _find_packages(items.peek()))
        except FunctionError:
            # If the function itself is the cause, raise an error that names its step.
            check_picklable(partial(loop.function), f"the function of {loop.label.text}")
            raise
        cache = None
        if policy is not None and job.options.cache:
            from map_reduce.client.loops.loop_cache import LoopCache

            cache = LoopCache(session, job, loop, policy, has_stand_in=stand_in is not ...)
        warned = {subject for subject, _ in get_collected_warnings()}
    start_run = partial(
        LoopRun,
        session,
        job,
        length=items.length,
        has_default=default is not ...,
        avoided=avoided,
        untaken_bytes_max=map_loop.WAITING_BYTES_MAX,
        joins_gpu_group=True,
    )
    if policy is None:
        run = start_run()
        return map_loop.StartedRun(run, BatchFeeder(items, run, BatchDependencies(code)), warned)
    equal_items = None
    if policy.dedupe:
        from map_reduce.client.loops.dedupe import DuplicateItemTracker

        equal_items = DuplicateItemTracker()
    limits = CallLimits(
        policy.concurrency, policy.rate_per_s, calls_max=policy.calls_max, step=loop.label.text
    )
    if cache is not None:
        limits = replace(limits, cache_key=cache.key, files=cache.file_rules)
    run = start_run(limits=limits, has_answers=cache is not None and cache.has_answers)
    return map_loop.StartedRun(
        run, CallFeeder(items, run, BatchDependencies(code), cache, equal_items, stand_in), warned
    )


def _extract_repeated_arrays(
    iterables: Sequence[Iterable[Any]],
) -> tuple[list[Iterable[Any]], dict[int, Any]]:
    """Extract the large arrays that are passed as ``itertools.repeat(array)``.

    Return the iterables with placeholders for those arrays, and a dict of the arrays keyed by
    argument position. The arrays are then sent only once, with the function.
    """
    others = list(iterables)
    arrays = {}
    array_type = getattr(sys.modules.get("numpy"), "ndarray", None)
    for position, iterable in enumerate(iterables):
        if type(iterable) is repeat:
            for value in islice(iterable, 1):
                # Put the value back, because reading it used up one repetition of repeat(value, n).
                others[position] = chain([value], iterable)
                is_plain = type(value) is array_type and not value.dtype.hasobject
                if is_plain and value.nbytes >= REPEATED_BYTES_MIN:
                    # A placeholder remains for each repetition, so the input keeps its length.
                    arrays[position] = value
                    others[position] = ("<array>" for _ in others[position])
    return others, arrays
