"""The plan of a pipeline: frozen values that say what each task does.

A plan is a series of *stages*. A stage maps its *feeds*, each of which is an input with the
*operations* that are applied to its items. Then its *output* writes the items, or shuffles them.

The plan is pickled with the user's functions, and stored in the ring. So the names of these classes
and of their fields are a format, and a new field needs a default.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from map_reduce._legacy import serve_former_names
from map_reduce.calls import CallPolicy
from map_reduce.execution.places import InputPlaces
from map_reduce.execution.step_failures import BorderLabel, StepLabel
from map_reduce.messages.calls import CallLimits
from map_reduce.messages.stages import Stage, StageInput, label_stages
from map_reduce.reducers import Reducer
from map_reduce.util.schema import UNKNOWN, Schema
from map_reduce.writers.file_limits import NO_LIMITS, FileLimits

if TYPE_CHECKING:
    from map_reduce.execution.seeding import Seeder

ItemKey = Callable[[Any], Any] | str | int | tuple[str | int, ...] | None
"""How the key of an item is found: a function, a column, several columns, or the item itself."""

JoinKind = Literal["inner", "left", "right", "outer", "semi", "anti"]

FrameFormat = Literal["pandas", "arrow", "polars"]

KnownColumns = tuple[tuple[Any, ...] | None, ...]
"""For the left and the right side of a join: the columns that it has if it has no rows, or None if
the side cannot be missing."""

UNLABELLED = StepLabel(-1, "")

JOINED_BYTES = 128 << 10
"""A task for fewer stored bytes costs more than their items do. Slow tasks are divided again."""

RECUT_BYTES = 64 << 20
"""The most stored bytes for a task of :class:`RecutBatches`."""


class ItemOperation(msgspec.Struct, frozen=True, kw_only=True):
    """Something that is done with each item. The planner gives it the label of its step."""

    label: StepLabel = UNLABELLED


class MapItems(ItemOperation, frozen=True):
    function: Callable[[Any], Any]


def drop_contents(item: Any) -> None:
    """Replaces a group that is only counted, since it can be too large to store as one item."""


class FilterItems(ItemOperation, frozen=True):
    function: Callable[[Any], Any]


class FlatMapItems(ItemOperation, frozen=True):
    function: Callable[[Any], Any]


class ApplyReadyMade(ItemOperation, frozen=True):
    """Replaces each item by the pairs that a function of :mod:`map_reduce.maps` gives for it."""

    ready_made: Callable[[Any, Any], Any]

    @property
    def function(self) -> Callable[[Any], Any]:
        return partial(getattr(self.ready_made, "pick", self.ready_made), None)


class MapBatches(ItemOperation, frozen=True):
    function: Callable[[list[Any]], Any]
    size: int


class MapFrames(MapBatches, frozen=True):
    """Its function is an :class:`OnFrames`, so rows can reach it in Arrow's form.

    Attributes:
        reads_batches: whether its items are record batches of a table, whose rows are meant.
        counts_frames: whether these are cut into frames at once, each of which is one record. A
            task can then be divided between any two frames, and the function gets the same ones.
    """

    reads_batches: bool = False
    counts_frames: bool = False


class KeepFrames(ItemOperation, frozen=True):
    """Makes one item of the rows of each frame, for a table."""


def keep_batch(batch: list[Any]) -> list[list[Any]]:
    """Makes one item of a batch, for a :class:`CallItems`."""
    return [batch]


class RecutBatches(ItemOperation, frozen=True):
    """Moves the borders of stored batches to places that depend on content. It is the only
    operation of its stage, and a stage of calls follows."""

    size: int


class CallItems(ItemOperation, frozen=True):
    """A step whose calls the library manages. It is the only operation of its stage.

    Attributes:
        method: says what becomes of the function's results.
        batch_size: if it is not 0, the stage before has stored lists of this many items.
        rule: that of a ``with_column``, or of a ``map`` with a default.
    """

    function: Callable[[Any], Any]
    policy: CallPolicy
    method: Literal["map", "filter", "flat_map"]
    batch_size: int = 0
    rule: ResultRule | None = None

    @property
    def columns(self) -> ItemKey:
        """The columns that its function gets; None if it gets whole items."""
        return None if self.rule is None else self.rule.columns

    @property
    def has_batches(self) -> bool:
        """Whether its function gets lists. With a seed, only the label can say that."""
        return self.policy.per_item or self.label.text.partition("(")[0].endswith("map_batches")

    @property
    def stand_in(self) -> Callable[[], Any] | None:
        """Returns the result for an item without a stored answer, if the step only looks answers
        up. It does so with ``calls_max=0`` and a default."""
        return self.rule.default if self.rule and self.policy.calls_max == 0 else None


class SampleItems(ItemOperation, frozen=True):
    """``depth``: how many samples come before it, so that those with one seed are independent."""

    fraction: float
    seed: int
    depth: int = 0


class KeepFirst(ItemOperation, frozen=True):
    """Keeps the first ``count`` items of the stage that its feed reads."""

    count: int


def drop_key(pair: tuple[Any, Any]) -> Any:
    """Returns the item of a pair that :class:`StoreBest` has stored."""
    return pair[1]


class PlaceRecords(ItemOperation, frozen=True):
    """Gives each record of a source its place (``seed_paths.py``)."""

    places: InputPlaces


class PlaceByPosition(PlaceRecords, frozen=True):
    """Takes the position of each item as its place. The items are stored first, to count them."""

    places: InputPlaces = InputPlaces()


class NumberBatches(ItemOperation, frozen=True):
    """Makes a (number of its batch, item) pair of each item, which is stored first as well."""

    size: int


class MapPlaced(MapItems, frozen=True):
    """Like the next four, it takes items with places. ``seeder`` seeds the function's calls."""

    seeder: Seeder | None


class FilterPlaced(FilterItems, frozen=True):
    seeder: Seeder | None


class FlatMapPlaced(FlatMapItems, frozen=True):
    seeder: Seeder | None


class ApplyToPlaced(ApplyReadyMade, frozen=True):
    seeder: Seeder | None


class CallPlaced(CallItems, frozen=True):
    seeder: Seeder | None = None


class CallOnce(CallPlaced, frozen=True):
    """Gives the answers of a step with ``dedupe`` (``equal_items.py``).

    Attributes:
        step_method: says what becomes of the answers.
        stage: has stored all items of the step.
    """

    step_method: str = "map"
    stage: int = 0


class DigestItems(ItemOperation, frozen=True):
    """Makes (digest, origin, item) of each item. The digest covers only ``columns``, if given."""

    columns: ItemKey = None


class TakeAnswers(FlatMapItems, frozen=True):
    """Ends a step with ``dedupe`` that has a rule. Like a call, it is alone in its stage."""

    rule: ResultRule


class NumberOccurrences(ItemOperation, frozen=True):
    """Makes a (digest, occurrence) pair of each item that :class:`DigestItems` has stored."""


class TryBatches(FlatMapPlaced, frozen=True):
    """Maps whole batches, and passes on the items of one that fails. The retry maps each of these
    alone, so that only the bad ones are skipped."""

    is_retry: bool


PlacingOperation = PlaceRecords | NumberBatches
PlacedOperation = MapPlaced | FilterPlaced | FlatMapPlaced | ApplyToPlaced | CallPlaced


class PlanFunction(msgspec.Struct, frozen=True):
    """A function that the library adds to a plan. The cache takes its fields as the plan's own."""

    @property
    def direct(self) -> Callable[[Any], Any]:
        """The quickest way to call it."""
        method: Callable[[Any], Any] = self.__call__  # type: ignore[operator]
        return method


class ResultRule(PlanFunction, frozen=True):
    """Makes the step's item of a record and the result of its call.

    Attributes:
        default: returns the result for a call that has failed. It is a function, since the cache
            knows other fields only by their ``repr``.
        name: the column that gets the result; None if the result replaces the record.
        columns: those that the function gets; None if it gets the record.
    """

    default: Callable[[], Any] | None
    name: str | None = None
    columns: ItemKey = None

    def __call__(self, record: Any, result: Any) -> Any:
        return result if self.name is None else {**record, self.name: result}

    def with_default(self, record: Any) -> Any:
        assert self.default is not None
        return self(record, self.default())


def find_border(operations: Iterable[ItemOperation]) -> BorderLabel | None:
    """Return the label of the first operation that is a border for bad items."""
    return next((one.label for one in operations if isinstance(one.label, BorderLabel)), None)


def has_default(operation: ItemOperation | None) -> bool:
    """Whether an operation belongs to a step with ``default=``."""
    rule = operation.rule if isinstance(operation, CallItems | TakeAnswers) else None
    return rule is not None and rule.default is not None


class OnFrames(PlanFunction, frozen=True):
    """Gives each batch to a function as a frame."""

    function: Callable[[Any], Any]
    format: FrameFormat

    @property
    def modules(self) -> tuple[str, ...]:
        """The libraries that its frames need."""
        return ("pyarrow",) if self.format == "arrow" else ("pyarrow", self.format)

    def __call__(self, batch: list[Any]) -> Any:
        from map_reduce.execution.pipeline.frames import call_with_frame

        return call_with_frame(self.function, self.format, batch)


class OnTypedFrames(OnFrames, frozen=True):
    """The columns of its frames have the known types."""

    schema: Schema

    def __call__(self, batch: list[Any]) -> Any:
        from map_reduce.execution.pipeline.frames import call_with_frame

        return call_with_frame(self.function, self.format, batch, self.schema)


class KeyItems(ItemOperation, frozen=True):
    """Makes a (key, item) pair of each item, with the key in the form that this step needs. For
    "count" it makes only the key. "unique" is "distinct", except in a stable plan."""

    key: ItemKey
    purpose: Literal["group", "count", "distinct", "unique", "sort", "top"]


class NumberTies(ItemOperation, frozen=True):
    """Prepares stored (key, item) pairs for the shuffle of a sort."""

    reverse: bool


class JoinOperation(ItemOperation, frozen=True):
    """An operation on the items of one side of a join."""

    how: JoinKind
    is_left: bool

    @property
    def keeps_unmatched(self) -> bool:
        """Whether the result has the items of this side that match nothing."""
        return self.how in (("left", "outer", "anti") if self.is_left else ("right", "outer"))


class KeyForJoin(JoinOperation, frozen=True):
    """Makes a (key, item) pair of each item that can be in the join's result."""

    key: ItemKey


class ProbeBroadcast(JoinOperation, frozen=True):
    """Joins each item with the other side, which is the output of ``stage``. With ``known``, each
    pair gets the columns of the side that can be missing (``side_columns.py``)."""

    key: ItemKey
    stage: int
    known: KnownColumns = ()


class ProbeStored(ProbeBroadcast, frozen=True):
    """Takes the (key, item) pairs of a side that is stored already, so no key is made twice.

    A semi join keeps their keys if ``keeps_keys``. ``is_packed``: see :class:`PlannedStage`.
    """

    is_packed: bool = False
    keeps_keys: bool = False


class RouteForJoin(JoinOperation, frozen=True):
    """Prepares stored (key, item) pairs for the shuffle of a join. ``sides`` are the stages that
    have stored the left and the right side."""

    sides: tuple[int, int]


class Feed(msgspec.Struct, frozen=True):
    """An input of a stage, and the operations that run on its items, fused into one function.

    Attributes:
        unread: columns of its table without which its output is the same.
    """

    input: StageInput
    operations: tuple[ItemOperation, ...] = ()
    unread: tuple[str, ...] = ()

    @property
    def batch_records(self) -> int:
        """How many records fill its first batch, unless a filter drops some. It is 1 if there is
        no batch, or if a record can give several items for it."""
        for operation in self.operations:
            if isinstance(operation, MapFrames) and operation.reads_batches:
                break
            if isinstance(operation, MapBatches):
                return operation.size
            if not isinstance(operation, MapItems | FilterItems | SampleItems | PlaceRecords):
                break
        return 1


class StageOutput(msgspec.Struct, frozen=True, kw_only=True):
    """What a stage does with the items of its feeds. ``label`` is that of the step that asks for
    it."""

    label: StepLabel = UNLABELLED


class StoreItems(StageOutput, frozen=True):
    """Stores the items; with ``limit``, only the first ones of each task."""

    with_origins: bool = False
    limit: int | None = None


class StoreAtOrigins(StoreItems, frozen=True):
    """Takes (origin, item) pairs, and stores each item with that origin."""


class StorePairs(StageOutput, frozen=True):
    """Stores (key, item) pairs for a join or a sort, and a sample of their keys."""


class StoreRows(StorePairs, frozen=True):
    """Also notes the columns of the items (``side_columns.py``)."""


class CountItems(StageOutput, frozen=True):
    """Stores nothing but the number of the items."""


class CountCalls(CountItems, frozen=True):
    """Counts the records of a dry stage that need a call (``client/pipeline/estimate.py``)."""

    has_batches: bool


class StoreBest(StageOutput, frozen=True):
    """Stores the ``count`` (key, item) pairs of each task that come first if they are sorted."""

    count: int
    reverse: bool


class _TableOutput(StageOutput, frozen=True, kw_only=True):
    """``schema``: what is known of the columns, if the format stores types."""

    schema: Schema = UNKNOWN
    limits: FileLimits = NO_LIMITS


class WriteFiles(_TableOutput, frozen=True):
    format: str


class WriteResults(WriteFiles, frozen=True):
    """Writes items that are pairs as a job writes its results."""


class WritePartitions(WriteFiles, frozen=True):
    """Writes a file for each different value of these columns."""

    columns: tuple[str, ...]


class Shuffle(StageOutput, frozen=True):
    """Groups (key, value) pairs by their keys."""

    @property
    def calls_functions(self) -> bool:
        """Whether its reduce calls a function of the user."""
        return False


class ReduceGroups(Shuffle, frozen=True):
    """Gives each key with what ``reduce`` makes of its values."""

    reduce: Callable[[Any, Any], Any]
    combine: Callable[[Any, Any], Any] | None

    @property
    def calls_functions(self) -> bool:
        return not isinstance(self.reduce, Reducer) or self.reduce.calls_functions

    @property
    def gives_user_results(self) -> bool:
        """Whether code of the user can make its results."""
        is_own = isinstance(self.reduce, Reducer) and not self.reduce.has_user_code
        return self.calls_functions and not is_own


class CountGroups(Shuffle, frozen=True):
    """Counts its items, which are keys and not pairs."""


class CollectGroups(Shuffle, frozen=True):
    """Gives (key, values) pairs. The ``operations`` run on them before they are stored, so a group
    need not fit in memory."""

    operations: tuple[ItemOperation, ...] = ()

    @property
    def calls_functions(self) -> bool:
        return bool(self.operations)


class FirstOfGroups(Shuffle, frozen=True):
    """Gives the first value of each key."""


class SortGroups(Shuffle, frozen=True):
    """Gives all values in the order of their keys. The stage ``sample`` has stored them."""

    sample: int
    reverse: bool


class JoinGroups(Shuffle, frozen=True):
    """Gives the pairs of a join. See :class:`RouteForJoin` for ``sides``, and
    :class:`ProbeBroadcast` for ``known``."""

    how: JoinKind
    sides: tuple[int, int]
    known: KnownColumns = ()


class LaterSteps(msgspec.Struct, frozen=True):
    """The first operations of all feeds that read a shuffle, which its reduce tasks run.

    Attributes:
        combiner: the ready-made reducer that gets their results next, if there is one.
        is_counted: whether only the number of their results is needed.
        items_min: a task with fewer items leaves them to the next stage.
    """

    operations: tuple[ItemOperation, ...]
    combiner: Reducer | None = None
    is_counted: bool = False
    items_min: int = 0


class PlannedStage(msgspec.Struct, frozen=True):
    """One pass over some feeds.

    Attributes:
        name: lists its steps, for people.
        packs: whether it stores the rows for a join or a sort as bytes (``packing.py``).
    """

    name: str
    feeds: tuple[Feed, ...]
    output: StageOutput
    packs: bool = False
    later: LaterSteps | None = None

    @property
    def operations(self) -> list[ItemOperation]:
        """All operations of the stage."""
        later = self.output.operations if isinstance(self.output, CollectGroups) else ()
        return [*(operation for feed in self.feeds for operation in feed.operations), *later]

    @property
    def batch_size(self) -> int:
        """The size of the stage's largest batches; 1 if it has none, or its records are batches."""
        if any(isinstance(op, MapFrames) and op.reads_batches for op in self.operations):
            return 1
        return max((op.size for op in self.operations if isinstance(op, MapBatches)), default=1)

    @property
    def call(self) -> CallItems | None:
        """Its operation, if it is a stage of managed calls."""
        return next((op for op in self.feeds[0].operations if isinstance(op, CallItems)), None)

    @property
    def has_default(self) -> bool:
        """Whether it belongs to a step with ``default=``."""
        return any(map(has_default, self.operations))

    @property
    def recuts_batches(self) -> bool:
        return any(isinstance(operation, RecutBatches) for operation in self.operations)

    def for_nodes(self) -> Stage:
        """Describe the stage without its functions, as the job's master needs it."""
        output = self.output
        samples: tuple[int, ...] = ()
        if isinstance(output, SortGroups | JoinGroups):
            samples = (output.sample,) if isinstance(output, SortGroups) else output.sides
        if self.recuts_batches:  # each end of a task is a border that an edit can move
            inputs = (self.feeds[0].input,)
            return Stage(self.name, inputs, records_at_a_time=0, joined_bytes=RECUT_BYTES)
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
            calls=None if call is None else limits_of(call),
            joined_bytes=JOINED_BYTES if call is None and stores.limit is None else 0,
            has_default=self.has_default,
            reduces_quickly=is_quick
            and not isinstance(output, JoinGroups),  # it can multiply items
        )


def limits_of(call: CallItems) -> CallLimits:
    """Return what a job's master needs to know of a step with calls."""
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
    """The stages of a pipeline, in the order in which they run. They are numbered from 1."""

    stages: tuple[PlannedStage, ...]

    def label_stages(self, not_broadcast: Container[int] = ()) -> dict[int, int]:
        """See :func:`~map_reduce.messages.stages.label_stages`."""
        inputs = ([feed.input for feed in stage.feeds] for stage in self.stages)
        return label_stages(inputs, not_broadcast)

    @property
    def needs_line_numbers(self) -> bool:
        """Whether its own operations need to know where each record comes from."""
        return any(
            (isinstance(stage.output, StoreItems) and stage.output.with_origins)
            or any(
                isinstance(operation, PlaceRecords | DigestItems) for operation in stage.operations
            )
            for stage in self.stages
        )


serve_former_names(__name__)
