"""``Pipeline``: the steps that users can apply to their data. ``actions.py`` runs them."""

from __future__ import annotations

import functools
import os
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterable,
    Mapping,
    Sequence,
)
from typing import Any, Literal, Protocol, TypeVar, get_args, overload

from msgspec.structs import replace

from map_reduce import maps, reducers
from map_reduce.calls import CallPolicy, Retry
from map_reduce.client.inputs.describe import list_inputs
from map_reduce.client.inputs.recognition import with_only_reading
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.actions import Actions, Columns, KeyOf
from map_reduce.client.pipeline.arguments import (
    check_count,
    check_function,
    check_key,
    check_pipeline_options,
    choose_step_policy,
    find_user_line,
    merge_options,
    name_call,
)
from map_reduce.client.pipeline.changed_variables import note_variables
from map_reduce.client.pipeline.foreign_operators import WithOperatorHints
from map_reduce.client.pipeline.frames import on_frames
from map_reduce.client.pipeline.named_columns import ANY_COLUMN, as_rows, with_table_inputs
from map_reduce.client.pipeline.runner import PipelineRunner
from map_reduce.errors import ConfigError, FunctionError, did_you_mean, shown, with_article
from map_reduce.execution.pipeline import plan
from map_reduce.job import Options, check_combiner

T_co = TypeVar("T_co", covariant=True)
U = TypeVar("U")
K = TypeVar("K")
V = TypeVar("V")

ValueOf = Callable[[U], Any] | str | int
"""A function that returns a value of a row, or the column that has it."""

ReducerOrDict = Callable[[Any, list[Any]], Any] | Mapping[str, Any]

FigureOf = ReducerOrDict | tuple[ValueOf[U], ReducerOrDict]
"""A reducer of a group's rows, or a column and a reducer of its values."""

AsyncItems = Coroutine[Any, Any, Iterable[U]] | AsyncIterator[U]
"""The result of an ``async def`` function that returns or yields items."""


class _AnyFrame(Protocol):
    """A frame of pandas, Polars or Arrow. It gives its rows, whatever its ``__iter__`` yields."""

    @property
    def columns(self) -> Any: ...

    @property
    def shape(self) -> Any: ...


LIST_ITEMS, FRAME_ROWS = 1000, 10_000
"""The default sizes of batches. Making a frame takes up to a millisecond, however small it is."""


def read(runner: PipelineRunner, data: Any, options: Options | None) -> Pipeline[Any]:
    """Return the pipeline of an input; see :meth:`ServerInterface.read`."""
    options = check_pipeline_options(options)
    if isinstance(data, Pipeline):
        return Pipeline(data._runner, data._step, merge_options(data._options, options))
    if isinstance(data, list | tuple) and data and isinstance(data[0], Pipeline):
        return functools.reduce(Pipeline.concat, (read(runner, part, options) for part in data))
    sources = tuple(runner.open_source(with_only_reading(part)) for part in list_inputs(data))
    name = f"read({', '.join(source.name for source in sources[:3])})"
    return Pipeline(runner, steps.ReadStep(name, find_user_line(), (), sources), options)


class Pipeline(Actions[T_co], metaclass=WithOperatorHints):
    """Items, and steps on them that have not run yet. Get one from :meth:`ServerInterface.read`.

    A pipeline means what the same steps mean on a list. Each step returns a new pipeline, and each
    action, such as :meth:`collect`, runs it from its input. In the examples, ``server`` is a
    :class:`ServerInterface`.

    >>> server.read(range(5)).filter(lambda n: n % 2).map(str).collect()
    ['1', '3']

    Wherever a key is asked for, it can be a function, the name of a column, or a list of names.
    Actions raise as ``startup`` and :meth:`JobHandle.result` do.
    """

    __slots__ = ()

    @overload
    def map(
        self,
        function: Callable[[T_co], Coroutine[Any, Any, U]],
        *,
        concurrency: int | None = None,
        rate: str | None = None,
        retry: Retry | int | None = None,
        version: str | int | None = None,
        dedupe: bool = False,
        calls_max: int | None = None,
    ) -> Pipeline[U]: ...

    @overload
    def map(
        self,
        function: Callable[[T_co], U],
        *,
        concurrency: int | None = None,
        rate: str | None = None,
        retry: Retry | int | None = None,
        version: str | int | None = None,
        dedupe: bool = False,
        calls_max: int | None = None,
    ) -> Pipeline[U]: ...

    @overload
    def map(self, function: maps.Fields) -> Pipeline[tuple[Any, Any]]: ...

    def map(
        self,
        function: Callable[..., Any],
        *,
        concurrency: int | None = None,
        rate: str | None = None,
        retry: Retry | int | None = None,
        version: str | int | None = None,
        dedupe: bool = False,
        calls_max: int | None = None,
    ) -> Pipeline[Any]:
        """Replace each item by ``function(item)``, or by the pair that ``maps.fields(…)`` gives.

        The function can be ``async def``. ``docs/reference/calls.md`` explains the other arguments.

        >>> server.read(["a", "bc"]).map(len).collect()
        [1, 2]

        Args:
            concurrency: the most calls in flight, in the whole job.
            rate: the most calls in a time, in the whole job, such as "600/min".
            retry: when to call again for an item: a :class:`Retry`, or its ``attempts``.
            version: with the cache, it stands for the function's code, so edits cost no call.
            dedupe: call once for equal items. Each gets its own copy of the result.
            calls_max: the most calls in this run, with retries; then ``CallLimitError``.
        """
        name = name_call("map", function)
        policy = choose_step_policy(
            "map", function, concurrency, rate, retry, version, dedupe, calls_max
        )
        if isinstance(function, maps.Fields):
            return self._apply(name, plan.ApplyReadyMade(function))
        if maps.is_ready_made(function):
            raise FunctionError(
                f"{name}: this function gives a list of pairs for each item; "
                f"write {name_call('flat_map', function)}"
            )
        if policy is not None:
            return self._apply(name, plan.CallItems(function, policy, "map"))
        return self._apply(name, plan.MapItems(function))

    def filter(
        self,
        function: Callable[[T_co], object],
        *,
        concurrency: int | None = None,
        rate: str | None = None,
        retry: Retry | int | None = None,
        version: str | int | None = None,
        dedupe: bool = False,
        calls_max: int | None = None,
    ) -> Pipeline[T_co]:
        """Keep the items for which ``function(item)`` is true. For the rest, see :meth:`map`.

        >>> server.read(["1", "b", "3"]).filter(str.isdigit).collect()
        ['1', '3']
        """
        name = name_call("filter", function)
        if policy := choose_step_policy(
            "filter", function, concurrency, rate, retry, version, dedupe, calls_max
        ):
            return self._apply(name, plan.CallItems(function, policy, "filter"))
        return self._apply(name, plan.FilterItems(function))

    @overload
    def flat_map(
        self,
        function: Callable[[T_co], _AnyFrame | Coroutine[Any, Any, _AnyFrame]],
        *,
        concurrency: int | None = None,
        rate: str | None = None,
        retry: Retry | int | None = None,
        version: str | int | None = None,
        dedupe: bool = False,
        calls_max: int | None = None,
    ) -> Pipeline[Any]: ...

    @overload
    def flat_map(
        self,
        function: Callable[[T_co], Iterable[U] | AsyncItems[U]],
        *,
        concurrency: int | None = None,
        rate: str | None = None,
        retry: Retry | int | None = None,
        version: str | int | None = None,
        dedupe: bool = False,
        calls_max: int | None = None,
    ) -> Pipeline[U]: ...

    @overload
    def flat_map(
        self, function: Callable[[Any, T_co], list[tuple[K, V]]]
    ) -> Pipeline[tuple[K, V]]: ...

    def flat_map(
        self,
        function: Callable[..., Any],
        *,
        concurrency: int | None = None,
        rate: str | None = None,
        retry: Retry | int | None = None,
        version: str | int | None = None,
        dedupe: bool = False,
        calls_max: int | None = None,
    ) -> Pipeline[Any]:
        """Replace each item by the items that ``function(item)`` returns or yields.

        The rows of a frame become the items, as in :meth:`map_batches`.
        A text or a dict is an error, because its characters or keys are rarely what is meant.
        A function of :mod:`map_reduce.maps` gives its (key, value) pairs. For the other arguments,
        see :meth:`map`.

        >>> server.read(["a b", "c"]).flat_map(str.split).collect()
        ['a', 'b', 'c']
        """
        name = name_call("flat_map", function)
        if policy := choose_step_policy(
            "flat_map", function, concurrency, rate, retry, version, dedupe, calls_max
        ):
            return self._apply(name, plan.CallItems(function, policy, "flat_map"))
        if maps.is_ready_made(function):
            return self._apply(name, plan.ApplyReadyMade(function))
        return self._apply(name, plan.FlatMapItems(function))

    @overload
    def map_batches(
        self,
        function: Callable[[list[T_co]], _AnyFrame | Coroutine[Any, Any, _AnyFrame]],
        size: int | None = None,
        *,
        format: None = None,
        per_item: bool = False,
        concurrency: int | None = None,
        rate: str | None = None,
        retry: Retry | int | None = None,
        version: str | int | None = None,
        dedupe: bool = False,
        calls_max: int | None = None,
    ) -> Pipeline[Any]: ...

    @overload
    def map_batches(
        self,
        function: Callable[[list[T_co]], Iterable[U] | AsyncItems[U]],
        size: int | None = None,
        *,
        format: None = None,
        per_item: bool = False,
        concurrency: int | None = None,
        rate: str | None = None,
        retry: Retry | int | None = None,
        version: str | int | None = None,
        dedupe: bool = False,
        calls_max: int | None = None,
    ) -> Pipeline[U]: ...

    @overload
    def map_batches(
        self,
        function: Callable[[Any], Any],
        size: int | None = None,
        *,
        format: plan.FrameFormat,
        per_item: bool = False,
        concurrency: int | None = None,
        rate: str | None = None,
        retry: Retry | int | None = None,
        version: str | int | None = None,
        dedupe: bool = False,
        calls_max: int | None = None,
    ) -> Pipeline[Any]: ...

    def map_batches(
        self,
        function: Callable[[Any], Any],
        size: int | None = None,
        *,
        format: plan.FrameFormat | None = None,
        per_item: bool = False,
        concurrency: int | None = None,
        rate: str | None = None,
        retry: Retry | int | None = None,
        version: str | int | None = None,
        dedupe: bool = False,
        calls_max: int | None = None,
    ) -> Pipeline[Any]:
        """Replace each batch of items by the items that ``function(batch)`` returns. If it returns
        a frame of pandas, Polars or Arrow, the rows become the items.

        >>> server.read([3, 1, 2]).map_batches(lambda batch: [n * 2 for n in batch]).collect()
        [6, 2, 4]
        >>> rows = server.read([{"price": 2, "count": 3}])
        >>> rows.map_batches(lambda table: table.select(["price"]), format="arrow").collect()
        [{'price': 2}]

        The last batch of each task can be shorter. A task that skips a bad record maps its
        records in batches of one, to find it.

        With the other arguments (see :meth:`map`) or ``async def``, a batch is one call, and if
        that fails, the whole batch is one bad record. With the cache, such batches end where their
        content says, so most are shorter than ``size``, and an edit costs only a few calls.

        Args:
            size: the items of a batch; by default 1,000 for a list, and 10,000 for a frame.
            format: "pandas", "polars" or "arrow": the function gets a ``DataFrame`` or a
                :class:`pyarrow.Table` with the columns that :meth:`save` writes, not a list.
            per_item: says that the function returns one result for each item, in order, and that
                no result depends on other items. With the cache, it then gets only new items.
                ``dedupe`` implies it.
        """
        if isinstance(function, type):
            from map_reduce.client.pipeline.foreign_names import refuse_model_class

            refuse_model_class(function)
        name = name_call("map_batches", function)
        policy = choose_step_policy(
            "map_batches", function, concurrency, rate, retry, version, dedupe, calls_max
        )
        if not isinstance(per_item, bool):
            raise ConfigError(f"per_item is {shown(per_item)}; it can be True or False")
        if per_item or dedupe:
            policy = replace(policy or CallPolicy(), per_item=True)
        if size is None:
            size = LIST_ITEMS if format is None else FRAME_ROWS
        size = check_count("the size of map_batches", size, 1)
        if format is not None:
            function = on_frames(function, format)
        if policy is not None:
            return self._apply(name, plan.CallItems(function, policy, "flat_map", size))
        kind = plan.MapBatches if format is None else plan.MapFrames
        return self._apply(name, kind(function, size))

    def select(self, /, *names: str, **columns: ValueOf[T_co]) -> Pipeline[dict[str, Any]]:
        """Replace each row by a new dict with only these columns.

        >>> sales = server.read([{"id": 1, "city": "Rome", "cents": 250}])
        >>> sales.select("id", place="city", amount=lambda sale: sale["cents"] / 100).collect()
        [{'id': 1, 'place': 'Rome', 'amount': 2.5}]

        Args:
            names: the columns that keep their names.
            columns: for each new column, a function of the row, or the column that it renames.
        """
        from map_reduce.client.pipeline import row_steps

        return self._derive(row_steps.select, names, columns)

    def assign(self, /, **columns: Callable[[Any], Any] | str) -> Pipeline[dict[str, Any]]:
        """Replace each row by a new dict with all its columns and these.

        >>> server.read([{"cents": 250}]).assign(amount=lambda sale: sale["cents"] / 100).collect()
        [{'cents': 250, 'amount': 2.5}]

        Args:
            columns: for each column, a function of the row, or the column that it copies. It sees
                the columns that are assigned before it, and replaces a column of the same name.
        """
        from map_reduce.client.pipeline import row_steps

        return self._derive(row_steps.assign, columns)

    def drop(self, *names: str) -> Pipeline[dict[str, Any]]:
        """Replace each row by a new dict without these columns. Each row must have them.

        >>> server.read([{"id": 1, "city": "Rome", "note": ""}]).drop("id", "note").collect()
        [{'city': 'Rome'}]
        """
        from map_reduce.client.pipeline import row_steps

        return self._derive(row_steps.drop, names)

    def rename(
        self, names: Mapping[str, str] | None = None, /, **new_names: str
    ) -> Pipeline[dict[str, Any]]:
        """Replace each row by a new dict in which some columns have other names, in their places.

        >>> sales = server.read([{"town": "Rome", "Unit Price": 2}])
        >>> sales.rename({"Unit Price": "price"}, town="city").collect()
        [{'city': 'Rome', 'price': 2}]

        Args:
            names, new_names: the new name for each old one. Each row must have these columns.
        """
        from map_reduce.client.pipeline import row_steps

        return self._derive(row_steps.rename, {} if names is None else names, new_names)

    def sample(self, fraction: float, seed: int | None = None) -> Pipeline[T_co]:
        """Keep each item with the probability ``fraction``.

        The same ``seed`` chooses the same items of an input, on any cluster and in any folder.
        Without one, it follows from ``Options(seed=)``. Without that too, a seed is drawn now, so
        all runs of this pipeline have the same sample.

        >>> server.read(range(20)).sample(0.25, seed=1).collect()
        [0, 8, 9, 11, 14, 19]
        """
        if type(fraction) not in (int, float) or not 0 <= fraction <= 1:
            raise ConfigError(f"sample needs a fraction between 0 and 1, not {shown(fraction)}")
        has_seed = seed is not None
        if seed is None:
            seed = int.from_bytes(os.urandom(8), "big")
        elif not hasattr(seed, "__index__"):
            raise ConfigError(f"the seed of sample is a whole number, not {shown(seed)}")
        operation = plan.SampleItems(fraction, int(seed))
        return self._then(steps.SampleStep, name_call("sample", fraction), operation, has_seed)

    def concat(self, other: Pipeline[U]) -> Pipeline[T_co | U]:
        """Return these items, and then those of ``other``.

        >>> server.read([1, 2]).concat(server.read([3])).collect()
        [1, 2, 3]
        """
        return self._then(steps.ConcatStep, "concat()", other=other)

    def rebalance(self) -> Pipeline[T_co]:
        """Store the items, so that all workers can share the slow steps that follow.

        Use it after a ``flat_map`` that makes many items of few records.

        >>> server.read([3]).flat_map(range).rebalance().map(str).collect()
        ['0', '1', '2']
        """
        return self._then(steps.RebalanceStep, "rebalance()")

    def limit(self, n: int) -> Pipeline[T_co]:
        """Keep the first ``n`` items. The steps before it may never see the later ones.

        >>> server.read([3, 1, 2]).sort().limit(2).map(str).collect()
        ['1', '2']
        """
        count = check_count("limit", n)
        return self._then(steps.LimitStep, name_call("limit", count), count)

    def persist(self) -> Pipeline[T_co]:
        """Run the steps so far only once, at the first action, and keep the items for later ones.

        They stay in the cluster until :meth:`release`, or until the script ends.

        >>> numbers = server.read(["3", "4"]).map(int).persist()
        >>> numbers.count(), numbers.top(1)
        (2, [4])
        """
        from map_reduce.client.pipeline.earlier_runs import Persisted

        return self._then(steps.PersistStep, "persist()", Persisted())

    def release(self) -> None:
        """Delete the items that :meth:`persist` has kept. The next action makes them again.

        >>> numbers = server.read(["3", "4"]).map(int).persist()
        >>> numbers.collect()
        [3, 4]
        >>> numbers.release()
        """
        if not isinstance(self._step, steps.PersistStep):
            raise ConfigError(
                f"this pipeline ends with {self._step.name}, so it keeps no items; call release() "
                "on the pipeline that persist() has returned"
            )
        self._step.persisted.release()

    @overload
    def group_by(self, key: Callable[[T_co], K]) -> Pipeline[tuple[K, list[T_co]]]: ...

    @overload
    def group_by(self, key: Columns) -> Pipeline[tuple[Any, list[T_co]]]: ...

    def group_by(self, key: KeyOf[T_co]) -> Pipeline[tuple[Any, list[T_co]]]:
        """Give a (key, items) pair for each key. Each list is in the order of the input.

        >>> server.read(["one", "three", "two"]).group_by(len).sort().collect()
        [(3, ['one', 'two']), (5, ['three'])]
        """
        by = check_key("group_by", key)
        return self._then(steps.GroupStep, name_call("group_by", by), by)

    @overload
    def count_by(self, key: None = None) -> Pipeline[tuple[T_co, int]]: ...

    @overload
    def count_by(self, key: Callable[[T_co], K]) -> Pipeline[tuple[K, int]]: ...

    @overload
    def count_by(self, key: Columns) -> Pipeline[tuple[Any, int]]: ...

    def count_by(self, key: KeyOf[T_co] | None = None) -> Pipeline[tuple[Any, int]]:
        """Give a (key, number of items) pair for each key. Without a key, count equal items.

        >>> server.read(["b", "a", "b"]).count_by().sort().collect()
        [('a', 1), ('b', 2)]
        """
        by = check_key("count_by", key)
        return self._then(steps.CountStep, name_call("count_by", by), by)

    @overload
    def reduce_by_key(
        self: Pipeline[tuple[K, V]],
        reduce: Callable[[K, list[V]], U],
        combine: Callable[[Any, list[Any]], Any] | None = None,
    ) -> Pipeline[tuple[K, U]]: ...

    @overload
    def reduce_by_key(
        self: Pipeline[tuple[K, V]], reduce: Mapping[str, Callable[[Any, list[Any]], Any]]
    ) -> Pipeline[tuple[K, dict[str, Any]]]: ...

    @overload
    def reduce_by_key(
        self: Pipeline[list[Any]],
        reduce: Callable[[Any, list[Any]], Any] | Mapping[str, Callable[[Any, list[Any]], Any]],
        combine: Callable[[Any, list[Any]], Any] | None = None,
    ) -> Pipeline[tuple[Any, Any]]: ...

    def reduce_by_key(self, reduce: Any, combine: Any = None) -> Pipeline[Any]:
        """Take (key, value) pairs, and give a (key, ``reduce(key, values)``) pair for each key.

        >>> sales = server.read([("Rome", 10), ("Oslo", 20), ("Rome", 5)])
        >>> sales.reduce_by_key(lambda city, amounts: sum(amounts)).sort().collect()
        [('Oslo', 20), ('Rome', 15)]

        Args:
            reduce: a function as for ``startup``, one of :mod:`map_reduce.reducers`, or a dict of
                them, whose result is a dict with the same names. Unlike in Spark, it is not a
                function of two values.
            combine: as for ``startup``.
        """
        from map_reduce.client.pipeline.reducing import check_not_a_fold

        check_not_a_fold(reduce)
        check_not_a_fold(combine)
        name = name_call("reduce_by_key", reduce)
        reduce = check_function("reduce_by_key", reducers.as_reducer(reduce))
        if combine is not None:
            check_combiner(reduce, check_function("combine", combine))
        return self._then(steps.ReduceStep, name, reduce, combine)

    def distinct(self, key: KeyOf[T_co] | None = None) -> Pipeline[T_co]:
        """Keep the first of the items that are equal, or that have equal keys.

        Dicts, lists and sets are compared by their contents.

        >>> server.read(["b", "A", "a"]).distinct(str.lower).sort().collect()
        ['A', 'b']
        """
        by = check_key("distinct", key)
        return self._then(steps.DistinctStep, name_call("distinct", by), by)

    def aggregate(
        self,
        /,
        by: KeyOf[T_co] | Mapping[str, ValueOf[T_co]] | None = None,
        **figures: FigureOf[T_co],
    ) -> Pipeline[dict[str, Any]]:
        """Give a dict for each group, with the columns of its key and the aggregates.

        >>> from map_reduce import reducers
        >>> sales = server.read([{"city": "Rome", "amount": 5}, {"city": "Rome", "amount": None}])
        >>> sales.aggregate("city", sales=reducers.count, total=("amount", reducers.sum)).collect()
        [{'city': 'Rome', 'sales': 2, 'total': 5}]

        Args:
            by: a column, a list of columns, or a dict of new names with a column or function for
                each. The column of a function without a name is "key". Without ``by`` there is
                exactly one row, also for no input.
            figures: the aggregates, by their names. Each is a reducer, which gets the rows, or
                (column or function, reducer), which gets the values that are not None. Of no
                values, a count is 0, and any other None.
        """
        from map_reduce.client.pipeline import row_steps

        return self._derive(row_steps.aggregate, by, figures)

    def sort(
        self, key: KeyOf[T_co] | None = None, reverse: bool | Sequence[bool] = False
    ) -> Pipeline[T_co]:
        """Sort the items as :func:`sorted` does. None is smaller than all other keys, and NaN is
        larger than all numbers.

        >>> scores = server.read([("b", 1), ("c", 2), ("a", 1)])
        >>> scores.sort([1, 0], reverse=[True, False]).collect()
        [('c', 2), ('a', 1), ('b', 1)]

        Args:
            reverse: whether the largest comes first. A list says so for each column of the key, or
                for each part of the tuples that a function returns.
        """
        by = check_key("sort", key)
        if isinstance(reverse, list | tuple):
            from map_reduce.client.pipeline import row_steps

            return self._derive(row_steps.sort, by, reverse)
        return self._then(steps.SortStep, name_call("sort", by), by, bool(reverse))

    @overload
    def join(
        self,
        other: Pipeline[U],
        on: KeyOf[T_co | U] | None = None,
        how: Literal["inner"] = "inner",
        *,
        left_on: KeyOf[T_co] | None = None,
        right_on: KeyOf[U] | None = None,
        merge: Literal[False] = False,
    ) -> Pipeline[tuple[T_co, U]]: ...

    @overload
    def join(
        self,
        other: Pipeline[U],
        on: KeyOf[T_co | U] | None = None,
        how: Literal["left"] = ...,
        *,
        left_on: KeyOf[T_co] | None = None,
        right_on: KeyOf[U] | None = None,
        merge: Literal[False] = False,
    ) -> Pipeline[tuple[T_co, U | None]]: ...

    @overload
    def join(
        self,
        other: Pipeline[U],
        on: KeyOf[T_co | U] | None = None,
        how: Literal["right"] = ...,
        *,
        left_on: KeyOf[T_co] | None = None,
        right_on: KeyOf[U] | None = None,
        merge: Literal[False] = False,
    ) -> Pipeline[tuple[T_co | None, U]]: ...

    @overload
    def join(
        self,
        other: Pipeline[U],
        on: KeyOf[T_co | U] | None = None,
        how: Literal["outer"] = ...,
        *,
        left_on: KeyOf[T_co] | None = None,
        right_on: KeyOf[U] | None = None,
        merge: Literal[False] = False,
    ) -> Pipeline[tuple[T_co | None, U | None]]: ...

    @overload
    def join(
        self,
        other: Pipeline[U],
        on: KeyOf[T_co | U] | None = None,
        how: Literal["inner", "left", "right", "outer"] = "inner",
        *,
        left_on: KeyOf[T_co] | None = None,
        right_on: KeyOf[U] | None = None,
        merge: Literal[True],
    ) -> Pipeline[dict[str, Any]]: ...

    @overload
    def join(
        self,
        other: Pipeline[U],
        on: KeyOf[T_co | U] | None = None,
        how: Literal["semi", "anti"] = ...,
        *,
        left_on: KeyOf[T_co] | None = None,
        right_on: KeyOf[U] | None = None,
        merge: bool = False,
    ) -> Pipeline[T_co]: ...

    def join(
        self,
        other: Pipeline[Any],
        on: KeyOf[Any] | None = None,
        how: plan.JoinKind = "inner",
        *,
        left_on: KeyOf[T_co] | None = None,
        right_on: KeyOf[Any] | None = None,
        merge: bool = False,
    ) -> Pipeline[Any]:
        """Give a (left, right) pair for each item of this pipeline and each of ``other`` with an
        equal key. A key that is None or NaN matches nothing.

        >>> orders = server.read([{"id": 1, "amount": 20}, {"id": 2, "amount": 5}])
        >>> cities = server.read([{"id": 1, "city": "Rome"}])
        >>> orders.join(cities, on="id").collect()
        [({'id': 1, 'amount': 20}, {'id': 1, 'city': 'Rome'})]
        >>> orders.join(cities, on="id", merge=True).collect()
        [{'id': 1, 'amount': 20, 'city': 'Rome'}]

        Args:
            on: the key of both sides. If they differ, give ``left_on`` and ``right_on``.
            how: "inner"; "left", "right" or "outer", which also give the items of that side, or of
                both, that match nothing, with None for the other; "semi" or "anti", which give the
                left items that have a match, or that have none.
            merge: give one dict for each pair of dicts. A key with one name on both sides occurs
                once, other equal names get ``_right``, and the columns of a missing side are None.
        """
        kinds = get_args(plan.JoinKind)
        if how not in kinds:
            hint = did_you_mean(str(how), kinds)
            raise ConfigError(f"how is {shown(how)}{hint}; it can be {', '.join(kinds)}")
        keys = _join_keys(on, left_on, right_on)
        name = name_call("join", keys[0])
        if not isinstance(merge, bool):
            raise ConfigError(f"merge is {shown(merge)}; it can be True or False")
        pairs = self._then(steps.JoinStep, name, keys, how, other=other)
        if not merge or how in ("semi", "anti"):
            return pairs
        from map_reduce.execution.pipeline.merged_rows import MergeRows

        left, right = (
            as_rows(side, ANY_COLUMN, self._runner.open_source) for side in pairs._step.inputs
        )
        blank_sides = (
            left if how in ("right", "outer") else None,
            right if how in ("left", "outer") else None,
        )
        pairs._step = replace(pairs._step, inputs=(left, right), blank_sides=blank_sides)
        merged = pairs._apply(f"merge of {name}", plan.MapItems(MergeRows.for_keys(*keys)))
        merged._step = replace(merged._step, is_part=True)
        return merged

    def _apply(self, name: str, operation: plan.ItemOperation) -> Pipeline[Any]:
        return self._then(steps.ItemStep, name, operation)

    def _derive(self, add_steps: Callable[..., steps.Step], *arguments: Any) -> Pipeline[Any]:
        """Return the pipeline with the steps that a function of ``row_steps.py`` adds."""
        last = add_steps(self._step, *arguments, self._runner.open_source)
        last = replace(last, variables=note_variables(arguments))
        return Pipeline(self._runner, last, self._options)

    def _then(
        self, kind: Callable[..., steps.Step], name: str, *fields: Any, other: Any = ...
    ) -> Pipeline[Any]:
        """Return the pipeline with one more step, which can also take the items of ``other``."""
        inputs, options = [self._step], self._options
        if other is not ...:
            if not isinstance(other, Pipeline):
                raise ConfigError(
                    f"{name} needs a pipeline, not {with_article(type(other).__name__)}; make one "
                    "with server.read(data)"
                )
            if other._runner.session is not self._runner.session:
                raise ConfigError(f"{name} needs a pipeline of the same ServerInterface")
            inputs.append(other._step)
            options = merge_options(options, other._options)
        step = kind(
            name, find_user_line(), tuple(inputs), *fields, variables=note_variables(fields)
        )
        return Pipeline(self._runner, with_table_inputs(step, self._runner.open_source), options)


def _join_keys(on: Any, left_on: Any, right_on: Any) -> tuple[plan.ItemKey, plan.ItemKey]:
    if (on is None) == (left_on is None) or (left_on is None) != (right_on is None):
        raise ConfigError(
            'join needs the key of both sides, as in on="id", or one for each, as in '
            'left_on="customer_id", right_on="id"'
        )
    given = (left_on, right_on) if on is None else (on, on)
    left, right = (check_key("join", key) for key in given)
    left, right = (
        key[0] if isinstance(key, tuple) and len(key) == 1 else key for key in (left, right)
    )
    lengths = {
        len(key) if isinstance(key, tuple) else 1 for key in (left, right) if not callable(key)
    }
    if len(lengths) > 1:
        raise ConfigError(
            f"left_on={shown(left_on)} and right_on={shown(right_on)} have different numbers of "
            "columns, so no keys would be equal"
        )
    return left, right
