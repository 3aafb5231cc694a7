"""Warns if the cache cannot identify an input, so that every run repeats the steps that read it.

Steps with call limits are not affected, because workers cache their results by item. The same
holds for most steps with ``Cache(per_item=True)``, unless the items themselves are unidentifiable.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import filterfalse
from types import FunctionType

from map_reduce import reducers
from map_reduce.client.cache.key_forms import PlanPart
from map_reduce.client.cache.lineage import SourceSplits
from map_reduce.client.cache.plan_fingerprints import list_functions, list_output_parts
from map_reduce.client.inputs.splitter import SplitInput
from map_reduce.client.inputs.stable.contents import SplitContent
from map_reduce.fingerprints.items import explain_unknown_items
from map_reduce.messages import BlockItems, FileText, FileTexts, PartItems, Split, UnreadFiles
from map_reduce.messages.splits import SourcePart
from map_reduce.plan import plan
from map_reduce.util.environment import PACKAGE_FOLDER
from map_reduce.util.user_warnings import warn

_OPTION_HINT = (
    "Alternatively, do the expensive work in a map whose result depends only on its item, and pass "
    "Options(cache=Cache(per_item=True))"
)
_MAP_HINT = "Alternatively, do the expensive work in a map, whose slow calls are cached by item"
_STORED_OBJECTS = (
    "persist(), a dataset or an earlier job has stored objects that are not plain values, such as "
    "dataclasses, named tuples or arrays. Store dicts or tuples of plain values, or read the "
    "original input without storing it"
)
_UNLOADABLE_ITEMS = (
    "the script cannot unpickle its items. Pass plain values, and create the objects in your "
    "function"
)
_UNVERSIONED_FILE = (
    "its server reports no strong ETag or hash for a file. Download the file, and read the copy"
)
_UNVERSIONED_PART = (
    "a part of it has no version, so its records may have changed. A query never has one. To a "
    "Source() of your own, you can pass version="
)
_UNREADABLE_FILE = "a file cannot be read. Repair that file, or omit it"


def warn_about_job_input(source: SplitInput, *, per_item: bool) -> None:
    """Warn if every run of a job has to map a part of its input again."""
    if cause := _find_cause(source):
        if _has_unknown_items(source):
            _warn("the map function", cause)
        elif not per_item:
            _warn("the map function", f"{cause}. {_OPTION_HINT}")


def warn_about_pipeline_inputs(
    pipeline: plan.PipelinePlan, sources: Sequence[SourceSplits], *, per_item: bool
) -> None:
    """Warn about each source that makes every run of a pipeline call the user's functions again."""
    # A step with call limits can consist of several operations, which share its label.
    with_calls = {call.label.text for call in pipeline.list_calls().values()}
    for number, source in enumerate(sources):
        cause = _find_cause(source)
        if not cause and not any(isinstance(split, UnreadFiles) for split in source.splits):
            continue
        # An unreadable file has no records to map, so it affects only the later work.
        parts = _list_repeated_parts(pipeline, number, is_mapped_again=bool(cause))
        cause = cause or _UNREADABLE_FILE
        if not _has_unknown_items(source):
            cause += f". {_MAP_HINT if per_item else _OPTION_HINT}"
            parts = filterfalse(_is_cached_by_item, parts) if per_item else parts
        labels = (part.label.text for part in parts if _calls_user_function(part))
        if repeated := [label for label in dict.fromkeys(labels) if label not in with_calls]:
            steps = repeated[0]
            if len(repeated) > 1:
                kind = "that are not cached by item" if per_item else "without call limits"
                steps += f", and the later steps {kind}"
            _warn(steps, cause)


def _has_unknown_items(source: SourceSplits | SplitInput) -> bool:
    return any(content and content.unknown for content in source.contents)


def _is_cached_by_item(part: PlanPart) -> bool:
    # Imported lazily, because few jobs cache by item.
    from map_reduce.execution.cache.by_item.sites import list_sites

    return isinstance(part, plan.ItemOperation) and bool(list_sites(part))


def _find_cause(source: SourceSplits | SplitInput) -> str:
    """Return why a split with records cannot be identified, and a remedy. Return "" if all can."""
    causes = map(_explain_split, source.splits, source.contents)
    return next(filter(None, causes), "")


def _explain_split(split: Split, content: SplitContent | None) -> str:
    if content is not None:
        return content.unknown and explain_unknown_items(content.unknown)
    if isinstance(split, UnreadFiles):
        return ""
    if isinstance(split, FileText | FileTexts):
        return _UNVERSIONED_FILE
    if isinstance(split, SourcePart):
        return _UNVERSIONED_PART
    is_in_dataset = isinstance(split, BlockItems) and split.lasting
    return _STORED_OBJECTS if is_in_dataset or isinstance(split, PartItems) else _UNLOADABLE_ITEMS


def _list_repeated_parts(
    pipeline: plan.PipelinePlan, source: int, *, is_mapped_again: bool
) -> Iterator[PlanPart]:
    """Yield the parts of a plan whose cache keys depend on a source, in execution order."""
    repeated_stages: set[int] = set()
    for number, stage in enumerate(pipeline.stages, 1):
        if isinstance(stage.output, plan.StoreReceipts):
            # A write has no cache key, and is meant to run every time.
            continue
        for feed in stage.feeds:
            read = feed.input
            reads_source = not read.stage and read.source == source
            reads_repeated = not repeated_stages.isdisjoint((read.stage, *read.broadcasts))
            if reads_source or reads_repeated:
                repeated_stages.add(number)
            if reads_repeated or (reads_source and is_mapped_again):
                yield from feed.operations
        if number in repeated_stages:
            yield from list_output_parts(stage)[0]


def _calls_user_function(part: PlanPart) -> bool:
    return not all(map(_is_built_in, list_functions(part)))


def _is_built_in(function: object) -> bool:
    """Return whether this is a function or reducer of the library that runs no user code."""
    if isinstance(function, partial):
        function = function.func
    if isinstance(function, FunctionType) and not function.__closure__:
        return function.__code__.co_filename.startswith(PACKAGE_FOLDER)
    return any(function is reducer for reducer in vars(reducers).values())


def _warn(steps: str, cause: str) -> None:
    text = f"every run repeats {steps}, because the cache cannot identify the input: {cause}"
    warn(text, subject="unknown input")
