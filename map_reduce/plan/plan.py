"""The plan of a pipeline: immutable values that describe what each task does.

A plan is a sequence of *stages*. A stage maps its *feeds*. Each feed is an input, together with the
*operations* that are applied to its items. The stage's *output* then writes or shuffles the items.

The plan is pickled with the user's functions, and stored in the ring. Only a release with the same
protocol number loads it, so a change to a class needs a new ``PROTOCOL_NUMBER``.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from functools import partial
from typing import Any, Literal, NamedTuple, Protocol

import msgspec

from map_reduce.calls import CallPolicy
from map_reduce.messages.calls import CallLimits
from map_reduce.messages.stages import Stage, StageInput, label_stages
from map_reduce.plan.labels import StepLabel
from map_reduce.plan.places import InputPlaces
from map_reduce.reducers import Reducer
from map_reduce.util.schema import UNKNOWN, Schema
from map_reduce.writers.file_limits import NO_LIMITS, FileLimits

ItemKey = Callable[[Any], Any] | str | int | tuple[str | int, ...] | None
"""Specifies an item's key: a function, a column, several columns, or None for the item itself."""

RankedColumns = tuple[tuple[int, str | int | None], ...]
"""The columns of a sort key that are checked for numerals, as (index in the key, name) pairs."""

JoinKind = Literal["inner", "left", "right", "outer", "semi", "anti"]

FrameFormat = Literal["pandas", "arrow", "polars"]

KnownColumns = tuple[tuple[Any, ...] | None, ...]
"""The fallback column names for a join's left and right sides, used if a side has no rows.

An entry is None if the side can never be missing from a pair.
"""

UNLABELLED = StepLabel(-1, "")

MERGED_BYTES = 128 << 10
"""Size up to which small stored parts are merged into the input of one task.

A smaller task would cost more than processing its items. Slow tasks are split again later.
"""

REBATCH_BYTES = 64 << 20
"""Maximum number of stored bytes that one :class:`RecutBatches` task reads."""


class ItemOperation(msgspec.Struct, frozen=True, kw_only=True):
    """Base class of per-item operations. The planner sets ``label`` to identify the step."""

    label: StepLabel = UNLABELLED


class MapItems(ItemOperation, frozen=True):
    function: Callable[[Any], Any]


def drop_contents(item: Any) -> None:
    """Replace an item with None, if only the number of items is needed.

    The item can be a group that is too large to store.
    """


class FilterItems(ItemOperation, frozen=True):
    function: Callable[[Any], Any]


class FlatMapItems(ItemOperation, frozen=True):
    function: Callable[[Any], Any]


class ApplyReadyMade(ItemOperation, frozen=True):
    """Replaces each item with the pairs from a built-in map (:mod:`map_reduce.maps`)."""

    ready_made: Callable[[Any, Any], Any]

    @property
    def function(self) -> Callable[[Any], Any]:
        return partial(getattr(self.ready_made, "pick", self.ready_made), None)


class MapBatches(ItemOperation, frozen=True):
    function: Callable[[list[Any]], Any]
    size: int


class MapFrames(MapBatches, frozen=True):
    """A batch operation whose function is an ``OnFrames``, which accepts Arrow rows.

    Attributes:
        reads_batches: whether each incoming item is a table's record batch, which holds many rows.
        counts_frames: whether the record batches are regrouped into frames as they are read, so
            that each frame is one input record. A task can then be split between any two frames
            without changing the frames that the function receives.
    """

    reads_batches: bool = False
    counts_frames: bool = False


class WriteBatches(MapBatches, frozen=True):
    """The operation of a ``write``: replaces each batch with its receipt (``receipts.py``).

    Attributes:
        bytes_max: if not 0, a batch also ends once its items have about this many bytes.
    """

    bytes_max: int = 0


class WriteFrames(MapFrames, frozen=True):
    """The operation of a ``write`` whose function receives data frames."""


WriteOperation = WriteBatches | WriteFrames


class KeepFrames(ItemOperation, frozen=True):
    """Passes on each frame's rows as a single item, for an action that builds a table."""


def keep_batch(batch: list[Any]) -> list[list[Any]]:
    """Wrap a batch as a single item, to be stored for a :class:`CallItems`."""
    return [batch]


class RecutBatches(ItemOperation, frozen=True):
    """Regroups stored batches at content-defined boundaries (``batch_boundaries.py``).

    It is the only operation of its stage, and the next stage is a call stage.
    """

    size: int


class CallItems(ItemOperation, frozen=True):
    """A step whose calls the library manages, such as with retries. It is alone in its stage.

    Attributes:
        method: determines how the function's results are turned into items.
        batch_size: if not 0, the previous stage has stored lists of this many items.
        rule: the result rule for ``with_column``, or for ``map`` with a default.
    """

    function: Callable[[Any], Any]
    policy: CallPolicy
    method: Literal["map", "filter", "flat_map"]
    batch_size: int = 0
    rule: ResultRule | None = None

    @property
    def columns(self) -> ItemKey:
        """The columns that are passed to the function, or None if it receives whole items."""
        return None if self.rule is None else self.rule.columns

    @property
    def has_batches(self) -> bool:
        """Whether the function receives batches instead of single items.

        In a seeded plan, this can be determined only from the step's label.
        """
        return self.policy.per_item or self.label.text.partition("(")[0].endswith("map_batches")

    @property
    def stand_in(self) -> Callable[[], Any] | None:
        """The function that supplies the result on a cache miss, if the step makes no calls.

        A step with ``calls_max=0`` and a default only looks up cached results. For other steps,
        this is None.
        """
        return self.rule.default if self.rule and self.policy.calls_max == 0 else None


class FusedCall(ItemOperation, frozen=True):
    """A ``with_column`` without call limits, which needs no stage (``pipeline/fused_calls.py``)."""

    function: Callable[[Any], Any]
    rule: ResultRule | None


class FusedBatches(MapBatches, frozen=True):
    """Like :class:`FusedCall`, for batches with one result for each item."""

    rule: ResultRule | None


FusedOperation = FusedCall | FusedBatches

InvisibleBatches = WriteOperation | FusedBatches
"""The operations whose batches have no effect on the pipeline's items."""


def fuse_call(call: CallItems) -> FusedOperation:
    """Return the operation that makes a step's calls without a stage of its own."""
    if call.batch_size:
        return FusedBatches(call.function, call.batch_size, call.rule)
    return FusedCall(call.function, call.rule)


def unfuse_call(fused: FusedOperation) -> CallItems:
    """Return a fused step in the form that describes its calls to the cache and to replays."""
    policy = CallPolicy(per_item=isinstance(fused, FusedBatches), has_limits=False)
    return CallItems(fused.function, policy, "map", rule=fused.rule, label=fused.label)


class SampleItems(ItemOperation, frozen=True):
    """Keeps a pseudo-random fraction of the items.

    ``depth`` counts the preceding sample steps, so that samples with the same seed are independent.
    """

    fraction: float
    seed: int
    depth: int = 0


class KeepFirst(ItemOperation, frozen=True):
    """Keeps the first ``count`` items of the stage that its feed reads."""

    count: int


def drop_key(pair: tuple[Any, Any]) -> Any:
    """Return the item from a (key, item) pair that :class:`StoreBest` has stored."""
    return pair[1]


class PlaceRecords(ItemOperation, frozen=True):
    """Attaches a seed path ("place") to each record of a source. See ``seed_paths.py``."""

    places: InputPlaces


class PlaceByPosition(PlaceRecords, frozen=True):
    """Uses each item's position as its seed path. The items are stored first, to number them."""

    places: InputPlaces = InputPlaces()


class NumberBatches(ItemOperation, frozen=True):
    """Pairs each item with its batch number.

    The items must have been stored by an earlier stage, so that their positions are known.
    """

    size: int


class CallSeeder(Protocol):
    """Seeds the random generators before each call of a step's function."""

    @property
    def seed(self) -> int: ...

    def name_call(self, place: str) -> str: ...

    def prepare(self, function: Any, place: str) -> None: ...

    def find_concurrent_draw(self) -> Exception | None: ...


class MapPlaced(MapItems, frozen=True):
    """A :class:`MapItems` for items that carry seed paths. ``seeder`` seeds the function's calls.

    The next four classes are the corresponding variants of other operations.
    """

    seeder: CallSeeder | None


class FilterPlaced(FilterItems, frozen=True):
    seeder: CallSeeder | None


class FlatMapPlaced(FlatMapItems, frozen=True):
    seeder: CallSeeder | None


class ApplyToPlaced(ApplyReadyMade, frozen=True):
    seeder: CallSeeder | None


class CallPlaced(CallItems, frozen=True):
    seeder: CallSeeder | None = None


class CallOnce(CallPlaced, frozen=True):
    """Makes one call per distinct item in a step with ``dedupe`` (``equal_items.py``).

    Attributes:
        step_method: determines how the call results are turned into items.
        stage: the number of the stage that has stored all of the step's items.
    """

    step_method: str = "map"
    stage: int = 0


class DigestItems(ItemOperation, frozen=True):
    """Turns each item into a (digest, origin, item) tuple.

    If ``columns`` is set, the digest is computed from those columns only.
    """

    columns: ItemKey = None


class TakeAnswers(FlatMapItems, frozen=True):
    """Applies call results to the items of a ``dedupe`` step, according to ``rule``.

    This is the step's last operation, and the only operation in its stage.
    """

    rule: ResultRule


class NumberOccurrences(ItemOperation, frozen=True):
    """Turns each item that :class:`DigestItems` has stored into a (digest, occurrence) pair."""


class TryBatches(FlatMapPlaced, frozen=True):
    """Maps whole batches, and passes on the items of a failed batch unprocessed.

    A second operation, with ``is_retry``, maps those items one by one, so only bad items are
    skipped.
    """

    is_retry: bool


PlacingOperation = PlaceRecords | NumberBatches
PlacedOperation = MapPlaced | FilterPlaced | FlatMapPlaced | ApplyToPlaced | CallPlaced


class PlanFunction(msgspec.Struct, frozen=True):
    """Base class of the library's own functions in a plan. Their fields are part of cache keys."""

    @property
    def direct(self) -> Callable[[Any], Any]:
        """An equivalent callable with the lowest overhead per call."""
        method: Callable[[Any], Any] = self.__call__  # type: ignore[operator]
        return method


class ResultRule(PlanFunction, frozen=True):
    """Builds a step's output item from an input record and the result of its call.

    Attributes:
        default: returns the result to use if a call has failed. It is a function because cache keys
            identify other kinds of fields only by their ``repr``.
        name: the column that receives the result, or None if the result replaces the record.
        columns: the columns that are passed to the function, or None to pass the whole record.
    """

    default: Callable[[], Any] | None
    name: str | None = None
    columns: ItemKey = None

    def __call__(self, record: Any, result: Any) -> Any:
        return result if self.name is None else {**record, self.name: result}

    def with_default(self, record: Any) -> Any:
        assert self.default is not None
        return self(record, self.default())


def list_expanding(operations: Iterable[ItemOperation]) -> list[int]:
    """Return the label numbers of the operations that can turn one item into several."""
    kinds = FlatMapItems, ApplyReadyMade, MapBatches, ProbeBroadcast
    return [operation.label.number for operation in operations if isinstance(operation, kinds)]


def find_right_side_probe(operations: Iterable[ItemOperation]) -> int | None:
    """Return the index of the first join whose pairs would get the origin of their right item.

    The inputs' sizes decide which side is broadcast, so such pairs have no origin.
    """
    for at, operation in enumerate(operations):
        # A semi join on the right side only filters the input of the real join.
        if isinstance(operation, ProbeBroadcast) and not (
            operation.is_left or operation.how == "semi"
        ):
            return at
    return None


def has_default(operation: ItemOperation | None) -> bool:
    """Whether an operation belongs to a step with ``default=``."""
    rule = getattr(operation, "rule", None)
    return rule is not None and rule.default is not None


def list_frame_modules(format: FrameFormat) -> tuple[str, ...]:
    """Return the names of the libraries that a data frame format requires."""
    return ("pyarrow",) if format == "arrow" else ("pyarrow", format)


class KeyItems(ItemOperation, frozen=True):
    """Turns each item into a (key, item) pair, with the key in the form that ``purpose`` requires.

    For "count", only the key is emitted. "unique" is a faster variant of "distinct" that stable
    plans do not use.
    """

    key: ItemKey
    purpose: Literal["group", "count", "distinct", "unique", "sort", "top"]


class NumberTies(ItemOperation, frozen=True):
    """Adds positions as tie-breakers to stored (key, item) pairs, before a sort shuffles them."""

    reverse: bool


class JoinOperation(ItemOperation, frozen=True):
    """An operation on the items of one side of a join."""

    how: JoinKind
    is_left: bool

    @property
    def keeps_unmatched(self) -> bool:
        """Whether the join's result includes this side's unmatched items."""
        return self.how in (("left", "outer", "anti") if self.is_left else ("right", "outer"))


class KeyForJoin(JoinOperation, frozen=True):
    """Turns each item into a (key, item) pair, unless it cannot be in the join's result."""

    key: ItemKey


class ProbeBroadcast(JoinOperation, frozen=True):
    """Joins each item with the broadcast side, which is the output of ``stage``.

    If ``known`` is set, each pair also carries the columns of the optional side
    (``side_columns.py``). ``untyped`` is as for ``find_join_conflict``.
    """

    key: ItemKey
    stage: int
    known: KnownColumns = ()
    untyped: tuple[int, ...] = ()


class ProbeStored(ProbeBroadcast, frozen=True):
    """Joins stored (key, item) pairs with the broadcast side, without recomputing their keys.

    If ``keeps_keys`` is true, a semi join keeps the keys. For ``is_packed``, see
    :class:`PlannedStage`.
    """

    is_packed: bool = False
    keeps_keys: bool = False


class RouteForJoin(JoinOperation, frozen=True):
    """Prepares stored (key, item) pairs for the shuffle of a join.

    ``sides`` has the numbers of the stages that stored the left and the right side.
    """

    sides: tuple[int, int]


class Feed(msgspec.Struct, frozen=True):
    """An input of a stage, and the operations that run on its items as one fused function.

    Attributes:
        unread: the input table's columns that do not affect the output, and so need not be read.
    """

    input: StageInput
    operations: tuple[ItemOperation, ...] = ()
    unread: tuple[str, ...] = ()

    @property
    def batch_records(self) -> int:
        """The number of input records in the feed's first batch, assuming none are filtered out.

        It is 1 if the feed has no batches, or if one record can contribute several items to the
        batch.
        """
        for operation in self.operations:
            if isinstance(operation, MapFrames) and operation.reads_batches:
                break
            if isinstance(operation, MapBatches):
                return operation.size
            if not isinstance(
                operation, MapItems | FilterItems | SampleItems | PlaceRecords | FusedCall
            ):
                break
        return 1


class StageOutput(msgspec.Struct, frozen=True, kw_only=True):
    """Base class for what a stage does with its items. ``label`` identifies the step."""

    label: StepLabel = UNLABELLED


class StoreItems(StageOutput, frozen=True):
    """Stores the items. With ``limit``, each task stores at most that many."""

    with_origins: bool = False
    limit: int | None = None


class StoreLists(StoreItems, frozen=True):
    """Stores the items of each record's ``flat_map``, or defers the record (``list_storing.py``).

    Storing a list can take ``free_s``, or as long as computing it took.
    """

    free_s: float = 0.0


class StoreAtOrigins(StoreItems, frozen=True):
    """Takes (origin, item) pairs, and stores each item with that origin."""


class StorePairs(StageOutput, frozen=True):
    """Stores (key, item) pairs for a join or a sort, and a sample of their keys."""


class StoreSortKeys(StorePairs, frozen=True):
    """A :class:`StorePairs` that also records the witnesses of a sort (``text_ranking.py``)."""

    ranked: RankedColumns
    count: int | None = None
    """The number of sorted items that are needed, or None for all."""


class StoreRows(StorePairs, frozen=True):
    """A :class:`StorePairs` that also records the rows' column names (``side_columns.py``)."""


class BroadcastPairs(StorePairs, frozen=True):
    """A :class:`StorePairs` for ``broadcast=True``. A field would change all stored join plans."""


class BroadcastRows(BroadcastPairs, StoreRows, frozen=True):
    """A :class:`StoreRows` for ``broadcast=True``."""


class CountItems(StageOutput, frozen=True):
    """Stores only the number of items."""


class CountCalls(CountItems, frozen=True):
    """Counts the records that would need a call, in a dry run (``client/pipeline/estimate.py``)."""

    has_batches: bool


class StoreReceipts(StageOutput, frozen=True):
    """Stores the receipts of a ``write``. Each feed of the stage ends with the write operation."""


class StoreBest(StageOutput, frozen=True):
    """Stores each task's first ``count`` (key, item) pairs in sort order."""

    count: int
    reverse: bool
    ranked: RankedColumns = ()


class _TableOutput(StageOutput, frozen=True, kw_only=True):
    """Base class of file outputs. ``schema`` has the known column types, for typed formats."""

    schema: Schema = UNKNOWN
    limits: FileLimits = NO_LIMITS


class WriteFiles(_TableOutput, frozen=True):
    format: str


class WriteResults(WriteFiles, frozen=True):
    """Writes (key, value) items in the same format in which a job saves its results."""


class WritePartitions(WriteFiles, frozen=True):
    """Writes separate files for each distinct combination of values in ``columns``."""

    columns: tuple[str, ...]


class Shuffle(StageOutput, frozen=True):
    """Groups (key, value) pairs by their keys."""

    @property
    def calls_functions(self) -> bool:
        """Whether the reduce phase calls a user function."""
        return False


class ReduceGroups(Shuffle, frozen=True):
    """Emits each key with the result of calling ``reduce`` on its values."""

    reduce: Callable[[Any, Any], Any]
    combine: Callable[[Any, Any], Any] | None

    @property
    def calls_functions(self) -> bool:
        return not isinstance(self.reduce, Reducer) or self.reduce.calls_functions

    @property
    def can_return_user_objects(self) -> bool:
        """Whether the results can be objects that user code has created."""
        is_own = isinstance(self.reduce, Reducer) and not self.reduce.has_user_code
        return self.calls_functions and not is_own


class CountGroups(Shuffle, frozen=True):
    """Counts how often each key occurs. The incoming items are bare keys, not pairs."""


class CollectGroups(Shuffle, frozen=True):
    """Emits a (key, values) pair for each group.

    The ``operations`` run on these pairs before they are stored, so a group need not fit in memory.
    """

    operations: tuple[ItemOperation, ...] = ()

    @property
    def calls_functions(self) -> bool:
        return bool(self.operations)


class FirstOfGroups(Shuffle, frozen=True):
    """Emits the first value of each key."""


class SortGroups(Shuffle, frozen=True):
    """Emits all values in key order. ``sample`` is the stage that stored and sampled the pairs."""

    sample: int
    reverse: bool


class JoinGroups(Shuffle, frozen=True):
    """Emits the joined pairs of a shuffle join.

    See :class:`RouteForJoin` for ``sides``, and :class:`ProbeBroadcast` for the later fields.
    """

    how: JoinKind
    sides: tuple[int, int]
    known: KnownColumns = ()
    untyped: tuple[int, ...] = ()


class LaterSteps(msgspec.Struct, frozen=True):
    """The operations after a shuffle that run inside its reduce tasks (``later_steps.py``).

    They are the common leading operations of all feeds that read the shuffle.

    Attributes:
        combiner: the built-in reducer that receives the operations' results next, if any.
        is_counted: whether only the number of results is needed.
        items_min: a task with fewer items than this defers them to the next stage.
    """

    operations: tuple[ItemOperation, ...]
    combiner: Reducer | None = None
    is_counted: bool = False
    items_min: int = 0


class Deferral(NamedTuple):
    """Lets a stage leave its last operations to the next stage (``group_deferral.py``).

    Attributes:
        position: the number of the stage's ``last_operations`` that are never deferred.
        is_eager: whether items can be deferred before there is evidence that it pays off.
    """

    position: int
    is_eager: bool


class PlannedStage(msgspec.Struct, frozen=True):
    """A stage of a pipeline's plan, which makes one pass over its feeds.

    Attributes:
        name: a human-readable list of the stage's steps.
        packs: whether rows for a join or a sort are stored as bytes (``packing.py``).
    """

    name: str
    feeds: tuple[Feed, ...]
    output: StageOutput
    packs: bool = False
    later: LaterSteps | None = None

    @property
    def operations(self) -> list[ItemOperation]:
        """The operations of all feeds, followed by any that run on the groups of the shuffle."""
        later = self.output.operations if isinstance(self.output, CollectGroups) else ()
        return [*(operation for feed in self.feeds for operation in feed.operations), *later]

    @property
    def last_operations(self) -> tuple[ItemOperation, ...]:
        """The operations on the stage's groups, or else those of its last feed."""
        return (
            self.output if isinstance(self.output, CollectGroups) else self.feeds[-1]
        ).operations

    @property
    def expands_early(self) -> bool:
        """Whether other operations follow a ``flat_map``, in a feed or on the stage's groups."""
        chains = [*(feed.operations for feed in self.feeds), self.last_operations]
        return any(isinstance(one, FlatMapItems) for chain in chains for one in chain[:-1])

    @property
    def batch_size(self) -> int:
        """The stage's largest batch size, or 1 if it has no batches or its records are batches."""
        if any(isinstance(op, MapFrames) and op.reads_batches for op in self.operations):
            return 1
        return max((op.size for op in self._list_aligned_batches()), default=1)

    def _list_aligned_batches(self) -> list[MapBatches]:
        """Return the batch operations that task boundaries are aligned with."""
        batched = [op for op in self.operations if isinstance(op, MapBatches)]
        # These must not change where the batches of another step end.
        return [op for op in batched if not isinstance(op, InvisibleBatches)] or batched

    @property
    def call(self) -> CallItems | None:
        """The stage's :class:`CallItems` operation, or None if this is not a call stage."""
        return next((op for op in self.feeds[0].operations if isinstance(op, CallItems)), None)

    @property
    def fused_calls(self) -> list[CallItems]:
        """The steps with ``with_column`` or ``per_item`` that are fused into the stage."""
        fused = {op.label.number: op for op in self.operations if isinstance(op, FusedOperation)}
        return [*map(unfuse_call, fused.values())]

    @property
    def has_default(self) -> bool:
        """Whether the stage has a step with ``default=``."""
        return any(map(has_default, self.operations))

    @property
    def rebatches(self) -> bool:
        return any(isinstance(operation, RecutBatches) for operation in self.operations)

    def describe_for_master(self) -> Stage:
        """Return a description of the stage for the job's master, without any functions."""
        output = self.output
        samples: tuple[int, ...] = ()
        if isinstance(output, SortGroups | JoinGroups):
            samples = (output.sample,) if isinstance(output, SortGroups) else output.sides
        # Use few, large tasks. A batch must end where its task ends, and editing the input can move
        # the task boundaries.
        if self.rebatches:
            inputs = (self.feeds[0].input,)
            return Stage(self.name, inputs, records_at_a_time=0, joined_bytes=REBATCH_BYTES)
        stores = output if isinstance(output, StoreItems) else StoreItems()
        call = self.call
        is_quick = isinstance(output, Shuffle) and not output.calls_functions
        return Stage(
            self.name,
            tuple(feed.input for feed in self.feeds),
            is_map_only=not isinstance(output, Shuffle),
            samples=samples,
            keeps_origins=stores.with_origins,
            reverses=isinstance(output, SortGroups) and output.reverse,
            records_at_a_time=self.batch_size if stores.limit is None else 0,
            calls=None if call is None else get_call_limits(call),
            joined_bytes=MERGED_BYTES if call is None and stores.limit is None else 0,
            has_default=self.has_default,
            broadcast_step=output.label.text if isinstance(output, BroadcastPairs) else "",
            # A join is not quick, because it can multiply the number of items.
            reduces_quickly=is_quick and not isinstance(output, JoinGroups),
            is_write=any(isinstance(op, WriteOperation) for op in self._list_aligned_batches()),
        )


def get_call_limits(call: CallItems) -> CallLimits:
    """Return a step's call limits, in the form that the job's master needs."""
    policy = call.policy
    stage = call.stage if isinstance(call, CallOnce) and not call.has_batches else 0
    return CallLimits(
        policy.concurrency,
        policy.rate_per_s,
        calls_max=None if call.stand_in else policy.calls_max,
        calls_spent=policy.calls_spent,
        step=call.label.text,
        items_stage=stage,
        has_batches=call.has_batches,
    )


class PipelinePlan(msgspec.Struct, frozen=True):
    """The stages of a pipeline in execution order. Stage numbers start at 1."""

    stages: tuple[PlannedStage, ...]

    def describe_for_master(self) -> tuple[Stage, ...]:
        """Return the descriptions of all stages."""
        stages = [stage.describe_for_master() for stage in self.stages]
        if isinstance(self.stages[0].output, StoreLists):
            # However the first stage was divided, its items form one split, as its records did.
            stages[1] = msgspec.structs.replace(stages[1], joined_bytes=1 << 40)
        return tuple(stages)

    def list_calls(self) -> dict[int, CallItems]:
        """Return the steps whose calls are cached one by one, in the order of their labels.

        A call stage is listed under its number, and a fused step under its negated label number.
        """
        calls = {number: stage.call for number, stage in enumerate(self.stages, 1) if stage.call}
        calls |= {-one.label.number: one for stage in self.stages for one in stage.fused_calls}
        return dict(sorted(calls.items(), key=lambda entry: entry[1].label.number))

    def label_stages(self, not_broadcast: Container[int] = ()) -> dict[int, int]:
        """Return the stage numbers that users see.

        See :func:`~map_reduce.messages.stages.label_stages`.
        """
        inputs = ([feed.input for feed in stage.feeds] for stage in self.stages)
        return label_stages(inputs, not_broadcast)

    @property
    def needs_line_numbers(self) -> bool:
        """Whether the library's own operations in this plan need each record's origin."""
        return any(
            (isinstance(stage.output, StoreItems) and stage.output.with_origins)
            or any(
                isinstance(operation, PlaceRecords | DigestItems) for operation in stage.operations
            )
            for stage in self.stages
        )


def list_parts(pipeline: PipelinePlan) -> Iterator[ItemOperation | StageOutput]:
    """Yield all operations and outputs of a plan. Any of them can contain user functions."""
    for stage in pipeline.stages:
        yield from stage.operations
        yield stage.output


def list_item_steps(pipeline: PipelinePlan) -> tuple[object, ...]:
    """Return the parts of a plan whose state can affect its items.

    The function of a ``write`` is omitted, because it cannot change the items that are written.
    """
    return tuple(part for part in list_parts(pipeline) if not isinstance(part, WriteOperation))
