"""Computes the fingerprints of a plan's feeds and stages.

The user's functions are fingerprinted as in any job. The rest of a plan is plain data, called its
*form* (``key_forms.py``). The form enters the fingerprint even if a version replaces the code.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import asdict, astuple, replace

from map_reduce import reducers
from map_reduce.client.cache.combiners import CombinerSettings, describe_combining
from map_reduce.client.cache.feeds import add_fingerprint_part, with_epoch
from map_reduce.client.cache.key_forms import PlanPart, get_cache_key_fields
from map_reduce.client.cache.last_run import STEPS_PART
from map_reduce.client.cache.lookup import CacheLookup
from map_reduce.client.inputs.kinds import AnyInput, FileInput, SourceInput
from map_reduce.execution.pipeline.frame_functions import OnFrames, OnTypedFrames
from map_reduce.execution.seeding.seeders import SeededReduce
from map_reduce.fingerprints import Fingerprint, fingerprint_code
from map_reduce.fingerprints.tokens import is_global_name
from map_reduce.job import Cache
from map_reduce.messages import ObjectTokens, derive_key
from map_reduce.messages.call_cache import SETTINGS_TOKEN
from map_reduce.pickling.process_settings import capture_torch_settings
from map_reduce.plan import plan

_GRADIENT_MODES = ("grad_enabled", "inference_mode")


class FeedCode(NamedTuple):
    """The code that determines a feed's pairs, excluding its input and what it is joined with.

    Attributes:
        is_cached: whether the feed's pairs are worth caching.
        numbers: the step numbers of the feed's functions, which are used to replay bad records.
    """

    fingerprint: Fingerprint
    combining: CombinerSettings
    is_cached: bool
    numbers: tuple[int, ...]


class StageCode(NamedTuple):
    """The fingerprints of a stage's feeds and of its output."""

    feeds: tuple[FeedCode, ...]
    output: Fingerprint


def describe_stages(
    pipeline: plan.PipelinePlan, inputs: Sequence[AnyInput], lookup: CacheLookup
) -> list[StageCode]:
    """Return the fingerprints of each stage. Raises ConfigError for a missing dependency.

    Args:
        inputs: the descriptions of the pipeline's sources.
    """
    fingerprint = Fingerprinter(lookup).take

    def describe_feed(feed: plan.Feed, output: plan.StageOutput) -> Fingerprint:
        code = fingerprint(feed.operations, _describe_output_kind(output))
        source = None if feed.input.stage else inputs[feed.input.source]
        if isinstance(source, FileInput) and (unread := source.format.rows.unread):
            code = add_fingerprint_part(code, "the choice of columns", ascii(unread))
        return with_epoch(code)

    codes = []
    for stage in pipeline.stages:
        output = stage.output
        if isinstance(output, plan.StoreReceipts):
            # A write runs every time, so its function belongs in no fingerprint.
            uncached = FeedCode(fingerprint(()), CombinerSettings(), is_cached=False, numbers=())
            codes.append(StageCode((uncached,) * len(stage.feeds), uncached.fingerprint))
            continue
        combining = _describe_combining(output, lookup)
        feeds = tuple(
            FeedCode(
                describe_feed(feed, output),
                combining,
                _is_worth_caching(feed, output, inputs),
                (*(operation.label.number for operation in feed.operations), output.label.number),
            )
            for feed in stage.feeds
        )
        codes.append(StageCode(feeds, fingerprint(*list_output_parts(stage))))
    return codes


def has_functions(parts: Iterable[PlanPart]) -> bool:
    """Return whether any of these parts of a plan calls a function that the user has passed."""
    return any(map(list_functions, parts))


def list_functions(part: PlanPart) -> list[Any]:
    """Return the functions and reducers that a part of a plan calls."""
    values = get_cache_key_fields(part)[1]
    fields = (field for value in values for field in _unwrap(value))
    return [*filter(callable, fields)]


def list_output_parts(stage: plan.PlannedStage) -> tuple[list[PlanPart], str]:
    """Return the operations that a stage applies to its feeds' pairs, and its storage format."""
    output = stage.output
    later = stage.later
    parts: list[PlanPart] = [output, *getattr(later or output, "operations", ())]
    if later is not None and later.combiner is not None:
        parts.append(plan.ReduceGroups(later.combiner, None))
    forms = {"packed": stage.packs, "deferred": later, "counted": later and later.is_counted}
    return parts, " ".join(name for name, is_so in forms.items() if is_so)


class Fingerprinter:
    """Computes the fingerprints of one plan, reusing them if the same functions occur again."""

    def __init__(self, lookup: CacheLookup) -> None:
        self._cache = cache = lookup.cache
        self._names = lookup.names
        self._fingerprint = partial(fingerprint_code, is_inline=lookup.is_inline)
        self._version = cache.version
        self.declared = fingerprint_code({}, cache)
        # Memoized fingerprints, keyed by the ids of their functions.
        self._known: dict[tuple[int, ...], Fingerprint] = {(): self.declared}

    def take(self, parts: Iterable[PlanPart], end: str = "") -> Fingerprint:
        """Return the fingerprint of a series of steps. ``end`` names their kind of output."""
        functions: list[Any] = []
        form: list[object] = [end]
        for part in parts:
            if isinstance(part, plan.CallItems):
                function = _without_types(part.function)
                version = part.policy.version
                if version is not None:
                    function = self.fingerprint_functions([function], version).digest
                part = replace(part, function=function)
            name, values = get_cache_key_fields(part)
            # With a version, two lambdas can be distinguished only by their step numbers.
            number = None if self._version is None else part.label.number
            fields = [field for value in values for field in _unwrap(value)]
            form.append((name, [... if callable(value) else value for value in fields], number))
            functions += filter(callable, fields)
        identities = tuple(map(id, functions))
        if identities not in self._known:
            self._known[identities] = self.fingerprint_functions(functions)
        return add_fingerprint_part(self._known[identities], STEPS_PART, ascii(form))

    def fingerprint_functions(
        self, functions: list[Any], version: str | None = None
    ) -> Fingerprint:
        """Return the fingerprint of the functions and of the user's declared dependencies.

        Args:
            version: the step's own version, which replaces both the code and the declared
                dependencies.
        """
        numbered = enumerate(map(_without_types, functions), 1)
        roles = {f"function {number}": function for number, function in numbered}
        if version is None:
            code = self._fingerprint(roles, Cache(version=self._version))
            declared = self.declared
        else:
            code = self._fingerprint(roles, replace(self._cache, version=version), is_of_step=True)
            declared = Fingerprint(b"", {}, ())
        code = self._names.apply(code)
        # A class or marker that is not a module global is named by its position. Other feeds have
        # the same positions, so add the digest to make the name unique.
        tokens = (
            (name if is_global_name(name) else f"{name} of {code.digest.hex()}", token)
            for name, token in code.tokens
        )
        return code._replace(
            digest=code.digest + declared.digest,
            parts={**code.parts, **declared.parts},
            tokens=(*tokens, *declared.tokens, *_list_setting_tokens()),
        )


def _list_setting_tokens() -> ObjectTokens:
    """Return a token for the settings of PyTorch that can change the numbers in a result."""
    settings = capture_torch_settings().items()
    changed = [(name, value) for name, value in settings if name not in _GRADIENT_MODES]
    return ((SETTINGS_TOKEN, derive_key(repr(changed))),) if changed else ()


def _without_types(function: Any) -> Any:
    """Strip a data frame function's column types, so that results of paid calls keep their keys."""
    is_typed = type(function) is OnTypedFrames
    return OnFrames(function.function, function.format) if is_typed else function


def _unwrap(value: Any) -> tuple[Any, ...]:
    """Flatten a library wrapper into its fields, or a tuple of functions into its elements.

    A wrapper's data has to enter the fingerprint even if a version replaces the code.
    """
    if isinstance(value, plan.PlanFunction | SeededReduce):
        fields = (field for own in astuple(value) for field in _unwrap(own))
        return type(value).__name__, *fields
    if isinstance(value, tuple) and any(map(callable, value)):
        return len(value), *value
    return (value,)


def _describe_output_kind(output: plan.StageOutput) -> str:
    """Return a name for the kind of pairs that map tasks produce for this stage output."""
    match output:
        case plan.CountGroups():
            return "shuffled keys"
        case plan.Shuffle():
            return "shuffled pairs"
        case plan.StorePairs():
            return "pairs"
        case plan.StoreItems(with_origins=True):
            return "items with origins"
        case plan.WriteResults():
            return f"results as {output.format.partition('.')[0]}"
        case plan.WritePartitions():
            return f"items as {output.format.partition('.')[0]} by {output.columns!r}"
        case plan.WriteFiles():
            return f"items as {output.format.partition('.')[0]}"
        case plan.CountItems():
            return "marks"
    return "items"


def _describe_combining(output: plan.StageOutput, lookup: CacheLookup) -> CombinerSettings:
    describe = partial(
        describe_combining, cache=lookup.cache, sort_values=False, is_inline=lookup.is_inline
    )
    match output:
        case plan.ReduceGroups():
            return describe(output.reduce, output.combine)
        case plan.CountGroups():
            return describe(reducers.sum, None)
        case plan.FirstOfGroups():
            return describe(reducers.first, None)
    return CombinerSettings()


def _is_worth_caching(
    feed: plan.Feed, output: plan.StageOutput, inputs: Sequence[AnyInput]
) -> bool:
    """Return whether restoring a feed's pairs from the cache can be faster than recomputing them.

    An earlier stage's items are read as fast as a cache entry, so a feed that reads them is only
    worth caching if it calls user functions.
    """
    if isinstance(output, plan.StoreItems) and output.limit is not None:
        return False
    if any(isinstance(operation, plan.CallItems) for operation in feed.operations):
        # The results of managed calls are cached individually (``call_keys.py``).
        return False
    if not feed.input.stage:
        has_work = bool(feed.operations) or isinstance(inputs[feed.input.source], SourceInput)
        return has_work or isinstance(output, plan.Shuffle | plan.CountItems)
    combines = isinstance(output, plan.ReduceGroups) and output.combine is not None
    values = (value for operation in feed.operations for value in asdict(operation).values())
    return combines or any(map(callable, values))
