"""Translates the flags of ``map-reduce run`` into the steps of a pipeline.

The steps are always in this order: ``--where``, then ``--map`` or ``--key`` and ``--value``, then
``--reduce``, then ``--sort``. Values that can be missing, or must be converted to numbers, are
reduced with ``aggregate``. All other pairs use ``reduce_by_key``, which reads ``maps.fields`` a
whole column at a time. The steps before it are part of stored cache keys, so they must not change.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from map_reduce import maps, reducers
from map_reduce.calls import is_async
from map_reduce.cli import query_steps as steps
from map_reduce.cli.expressions import RECORD_NAMES, Inline, Notation
from map_reduce.cli.functions import REFERENCE, load_functions, load_record_function, split_reducers
from map_reduce.cli.tables import Layout
from map_reduce.errors import ConfigError, FunctionError, shortened
from map_reduce.readers.detection.names import detect_format_from_name
from map_reduce.reducers.quantiles import Quantile

if TYPE_CHECKING:
    from map_reduce.client.pipeline.pipeline import Pipeline

_COLUMN = r"\s*(?:-?\d+|\d+[-/]\d\d+|[^\W\d][\w .-]*)"
_COLUMNS = re.compile(f"{_COLUMN}(?:,{_COLUMN})*")
_CODE = re.compile(r"""\b(?:row|f|line)[\[.)]|\$\w|"|\(\)|\*\s*\d|^\s*lambda\b|(?:^|,)\s*(?:,|$)""")
"""Pattern that identifies an invalid flag value as an expression rather than a column name."""

_ARITHMETIC_REDUCERS = (reducers.sum, reducers.mean, reducers.stdev)
_COMPARING = ("min", "max", "top", "bottom", "sorted", "sum", "statistics", "math")
"""Names of the reducers and functions that trigger the conversion of values to numbers."""

_TABLE_FORMATS = ("csv", "excel", "parquet")
"""Input formats whose records are always rows with named columns."""

_COUNTING = (reducers.count, reducers.count_distinct)
_COPYING = (reducers.first, reducers.last, reducers.distinct, reducers.collect)
_ZERO_WITHOUT_VALUES = (*_COUNTING, reducers.sum)

Function = Callable[..., Any]


class Query:
    """The functions and steps that the flags of ``map-reduce run`` specify.

    Attributes:
        functions: the functions for ``--map``, ``--reduce``, ``--combine``, ``--sort-values`` and
            ``--by``, by role.
        layout: the columns of the results.
        notation: the input's field separator and decimal mark.
        doubts: for each flag whose value was interpreted as a column name, the reason why the value
            is not a valid expression.

    Raises:
        ConfigError: the flags conflict.
        FunctionError: a function cannot be loaded.
    """

    def __init__(self, options: argparse.Namespace, notation: Notation) -> None:
        _check_flags(options)
        self._options = options
        self.expression_errors: dict[str, str] = {}
        texts = {role: getattr(options, role) for role in ("map", "reduce", "combine", "by")}
        texts["sort-values"] = options.sort_values
        given = {role: text for role, text in texts.items() if text}
        self.functions: dict[str, Any] = load_functions(given, notation)
        self._map = self.functions.get("map")
        self._reduce = self.functions.get("reduce")
        self._reducer_names = split_reducers(options.reduce) if options.reduce else []
        self._reducers: Mapping[str, Any] = getattr(self._reduce, "parts", {"": self._reduce})
        if isinstance(self._map, maps.Fields):
            notation = notation._replace(separator=self._map.separator)
            if self._map.is_number and not self._map.decimal:
                self._map = self._map.with_decimal(notation.recognised)
        self.notation = notation
        self._convert = self._choose_conversion()
        self._filters = [
            load_record_function(text, "where", notation) for text in options.where or ()
        ]
        self._key = self._load_columns(options.key, "key")
        self._value = self._load_columns(options.value, "value")
        if self.uses_column_names or options.input_format in _TABLE_FORMATS:
            self._key = self._load_columns(options.key, "key", has_rows=True)
            self._value = self._load_columns(options.value, "value", has_rows=True)
        self._is_total = options.total or (self._map is None and self._key is None)
        self.layout = self._choose_layout()

    @property
    def is_plain_job(self) -> bool:
        """Whether the query needs only ``map`` and ``reduce``, and therefore no pipeline."""
        return self.has_job_style_results and not self._filters

    @property
    def has_job_style_results(self) -> bool:
        """Whether the results have the same form as those of a plain map-reduce job.

        Unlike a plain job, such a query can have a ``--where`` filter.
        """
        has_functions = self._map is not None and self._reduce is not None
        return has_functions and not (self._options.total or self._has_string_values)

    @property
    def needs_all_input(self) -> bool:
        """Whether all input must be read before the first result is known."""
        return self._reduce is not None or self._options.top is not None

    @property
    def has_several_reducers(self) -> bool:
        """Whether ``--reduce`` lists several reducers, so that each result's value is a dict."""
        return len(self._reducer_names) > 1

    @property
    def is_passthrough(self) -> bool:
        """Whether the query passes records through without calling any function on them."""
        return not self._record_functions

    @property
    def uses_column_names(self) -> bool:
        """Whether the query refers to columns by name, so that the records must be table rows."""
        return bool(self.column_names) or any(
            isinstance(function, Inline) and function.uses_column_names
            for function in self._record_functions
        )

    @property
    def column_names(self) -> list[str]:
        """The column names that ``fields``, ``--key`` and ``--value`` refer to."""
        return [name for part in self._record_functions for name in maps.column_names(part)]

    def list_number_fields(self, *, with_operands: bool) -> list[maps.Fields]:
        """Return a ``fields`` map for each field that the query converts to a number.

        For ``with_operands``, see :meth:`Inline.list_numeric_fields`.
        """
        gives_value = self._map if self._map_takes_only_record else self._value
        is_converted = self._convert is not None
        columns: list[Any] = [
            column
            for function in self._record_functions
            if isinstance(function, Inline)
            for column in function.list_numeric_fields(
                with_value=is_converted and function is gives_value, with_operands=with_operands
            )
        ]
        columns += [
            function.value
            for function in (self._map, self._value)
            if isinstance(function, maps.Fields)
            and (function.is_number or (is_converted and function is self._value))
            and not function.decimal
        ]
        separator = self.notation.separator
        return [maps.fields(column, separator, number=column) for column in dict.fromkeys(columns)]

    @property
    def splits_lines(self) -> bool:
        """Whether any function splits records into fields."""
        return any(
            isinstance(function, maps.Fields)
            or (isinstance(function, Inline) and not function.names.isdisjoint(("f", "NF")))
            for function in self._record_functions
        )

    def results_for_empty_input(self) -> list[Any]:
        """Return the results for an empty input. As in SQL, a total still produces one row."""
        if self._reduce is None or not self._is_total:
            return []
        totals = {
            name: 0 if reducer in _ZERO_WITHOUT_VALUES else None
            for name, reducer in self._reducers.items()
        }
        return [(steps.NO_KEY, totals.get("", totals))]

    def apply(self, records: Pipeline[Any], limits: Mapping[str, Any]) -> Pipeline[Any]:
        """Append the query's steps to ``records``, and return the resulting pipeline.

        Args:
            limits: ``concurrency``, ``rate`` and ``retry``. They apply to ``--map`` if it is given,
                and otherwise to ``--where``.
        """
        for function in self._filters:
            records = records.filter(function, **({} if self._map else limits))
        items = (
            self._add_key_value_steps(records)
            if self._map is None
            else self._apply_map(records, limits)
        )
        if self._options.total:
            items = items.map(steps.without_key)
        if self._reduce is not None:
            items = self._apply_reducers(items)
        elif self._options.top is not None:
            items = self._read_values(items.map(steps.counted_pair))
        return self.sort(items) if self._options.sort else items

    def sort(self, items: Pipeline[Any]) -> Pipeline[Any]:
        """Sort the items, ordering numeric fields and keys by value."""
        of_pairs = self.layout.value_names is not None
        function = self._map or self._key or self._value
        is_text = isinstance(function, Inline) and function.returns_string
        if function is None or is_text:
            return items.sort(steps.key_of if of_pairs else steps.whole_item)
        mark = self.notation.decimal or self.notation.recognised
        return items.sort(steps.NumeralsInOrder("," if mark == "," else ".", of_pairs))

    @property
    def _record_functions(self) -> list[Function]:
        return [*self._filters, *filter(None, (self._map, self._key, self._value))]

    @property
    def _map_takes_only_record(self) -> bool:
        """Whether ``--map`` takes only the record, rather than being a ``map(key, record)``."""
        return isinstance(self._map, Inline) and len(self._map.parameters) < 2

    @property
    def _has_string_values(self) -> bool:
        if self._map is not None:
            return self._map_takes_only_record or isinstance(self._map, maps.MatchedGroups)
        if isinstance(self._value, maps.Fields):
            return not self._value.is_number
        return isinstance(self._value, Inline) or (self._key is None and self._value is None)

    @property
    def _text_reducer(self) -> str:
        """Name of the first reducer that depends on the values' original text, such as ``last``."""
        for name, part in self._reducers.items():
            if part not in (None, *_COUNTING) and not (
                _is_arithmetic(part) or _is_comparing_reducer(part)
            ):
                return name or self._options.reduce
        return ""

    @property
    def _map_has_values(self) -> bool:
        if isinstance(self._map, maps.Fields | maps.MatchedGroups):
            return self._map.value is not None
        return not maps.is_ready_made(self._map)

    def _apply_map(self, records: Pipeline[Any], limits: Mapping[str, Any]) -> Pipeline[Any]:
        function: Any = self._map
        if maps.is_ready_made(function):
            pairs = records.flat_map(function, **limits)
            return (
                pairs if self.needs_all_input or self._map_has_values else pairs.map(steps.key_of)
            )
        if not self._map_takes_only_record:
            call = steps.AwaitedWithRecordKey if is_async(function) else steps.WithRecordKey
            key_is_path = self._options.input_format in ("text", "bytes")
            return records.flat_map(call(function, key_is_path), **limits)
        items = records.flat_map(steps.ItemsOf(function), **limits)
        if self._reduce is None:
            return items
        only_counts = all(reducer is reducers.count for reducer in self._reducers.values())
        return items.map(steps.counted_pair if only_counts else steps.summed_pair)

    def _apply_reducers(self, pairs: Pipeline[Any]) -> Pipeline[Any]:
        """Reduce the pairs. Counting and numeric reducers do not receive missing values."""
        combine = self.functions.get("combine")
        are_texts = self._has_string_values
        counts = (self._map or self._value) and any(r in _COUNTING for r in self._reducers.values())
        # aggregate() does not accept a combiner.
        if combine or not (are_texts and (self._convert or counts)):
            pairs = self._read_values(pairs) if are_texts and self._convert else pairs
            return pairs.reduce_by_key(self.functions["reduce"], combine)
        # This is imported lazily, because plain jobs do not need it.
        from map_reduce.reducers.figures import AggregateIncludingNone

        copies = [
            name or self._options.reduce for name, r in self._reducers.items() if r in _COPYING
        ]
        keeps_missing = bool(
            copies or (not self._convert and (self._text_reducer or self._is_total))
        )

        def choose_aggregate(part: Any) -> Any:
            if part in _COUNTING:
                return 2, part
            if part in _COPYING:
                return AggregateIncludingNone(3, part)
            return (1, part) if copies and self._convert else AggregateIncludingNone(1, part)

        aggregates = {
            f"--reduce {name or self._options.reduce}": choose_aggregate(part)
            for name, part in self._reducers.items()
        }
        rows = self._read_values(
            pairs, text_reducer=",".join(copies), for_aggregate=True, keeps_missing=keeps_missing
        )
        return rows.aggregate(0, **aggregates).map(
            partial(steps.row_as_pair, tuple(self._reducers))
        )

    def _read_values(self, pairs: Pipeline[Any], **options: Any) -> Pipeline[Any]:
        """Add a step that converts the pairs' values to numbers, and counts missing values."""
        column = f" in {shortened(repr(self._options.value), 60)}" if self._value else ""
        counter = steps.WITHOUT_VALUE + column
        function = self._map or self._value
        is_text = isinstance(function, Inline) and function.returns_string_value
        convert = self._convert or (str if is_text else None)
        return pairs.flat_map(steps.WithNumber(convert, counter, **options))

    def _add_key_value_steps(self, records: Pipeline[Any]) -> Pipeline[Any]:
        """Add the steps that extract ``--key`` and ``--value`` from the records."""
        key = self._key
        value = self._value
        if key is None and value is None:
            if self._reduce is None:
                return records
            is_count = self._reduce is reducers.count
            return records.map(steps.counted_in_total if is_count else steps.in_total)
        if key is None:
            values = _take_pair_element(records, value, 1)
            return values if self._reduce is None else values.map(steps.in_total)
        if value is None and not self.needs_all_input:
            return _take_pair_element(records, key, 0)
        if isinstance(key, maps.Fields) and value is None:
            return records.flat_map(key)
        if isinstance(key, maps.Fields) and isinstance(value, maps.Fields):
            columns = key.fields[0] if key.is_single else key.fields
            return records.flat_map(self._build_field_selector(columns, value.fields[0]))
        return records.flat_map(
            steps.KeyAndValue(
                _pair_element_getter(key, 0), value and _pair_element_getter(value, 1)
            )
        )

    def _load_columns(self, text: str | None, flag: str, has_rows: bool = False) -> Function | None:
        """Return the function for a flag that contains column names, positions or an expression.

        A reserved name such as ``line`` refers to a column wherever its meaning in expressions
        cannot apply. A value such as ``Price (EUR)``, which is not a valid expression, also refers
        to a column.
        """
        if text is None:
            return None
        names = [name.strip() for name in text.split(",")]
        if not _COLUMNS.fullmatch(text):
            try:
                return load_record_function(text, flag, self.notation)
            except FunctionError as error:
                if _CODE.search(text) or REFERENCE.fullmatch(text):
                    raise
                self.expression_errors[flag] = (
                    f"If you mean an expression rather than a column: {error}"
                )
                names = split_reducers(text) if flag == "key" else [text.strip()]
        first_words = {re.split(r"[ .-]", name)[0] for name in names}
        is_column = has_rows and "line" in first_words
        named_format = detect_format_from_name(self._options.files[0])
        if "row" in first_words and (self._options.input_format or named_format) in _TABLE_FORMATS:
            is_column |= self.needs_all_input if flag == "key" else bool(self._convert)
        if not (is_column or first_words.isdisjoint(RECORD_NAMES)):
            # A value that is not a valid expression, such as "line,station" or "row number", is
            # treated as column names.
            with suppress(FunctionError):
                return load_record_function(text, flag, self.notation)
        columns = [int(name) if re.fullmatch(r"-?\d+", name) else name for name in names]
        if flag == "key":
            return maps.fields(columns if len(columns) > 1 else columns[0], self.notation.separator)
        if len(columns) > 1:
            raise ConfigError(f"--value takes one column, got {text!r}; run one command per column")
        return self._build_field_selector(columns[0], columns[0])

    def _build_field_selector(self, key: Any, value: int | str) -> maps.Fields:
        needs_text = self._text_reducer or reducers.count_distinct in self._reducers.values()
        if self._convert and not needs_text:
            numbers = maps.fields(key, self.notation.separator, number=value)
            return numbers.with_decimal(self.notation.decimal or self.notation.recognised)
        return maps.fields(key, self.notation.separator, value=value)

    def _choose_conversion(self) -> Function | None:
        """Return the function that converts values to numbers, if a reducer or --top needs it."""
        parts = [*self._reducers.values()]
        if any(map(_is_arithmetic, parts)):
            return self.notation.to_number
        gives_a_value = parts[0] in (None, reducers.first, reducers.last)
        is_ranked = self._options.top is not None and gives_a_value
        return (
            self.notation.to_number_or_text
            if is_ranked or any(map(_is_comparing_reducer, parts))
            else None
        )

    def _choose_layout(self) -> Layout:
        function = self._map or self._key
        names: tuple[str, ...] = () if function is None else _key_column_names(function)
        value_name = None
        if self._map_takes_only_record:
            if len(names) > 1 and self.needs_all_input:
                names, value_name = names[:-1], names[-1]
        elif self._value is not None:
            value_name = _key_column_names(self._value)[0]
        elif isinstance(function, maps.Fields | maps.MatchedGroups) and function.value is not None:
            value_name = _field_column_name(function.value, function)
        elif self._map is not None and self._map_has_values:
            value_name = "value"
        if self._reduce is not None:
            is_flat = self.has_several_reducers or self._map is None or self._map_takes_only_record
            reducer_names = tuple(map(_reducer_column_name, self._reducer_names))
            return Layout(() if self._is_total else names, reducer_names, is_flat or self._is_total)
        if function is None:
            return Layout((value_name or "line",), None, is_flat=True)
        if value_name is None and not self.needs_all_input:
            return Layout(names, None, is_flat=True)
        return Layout(names, (value_name or "value",), is_flat=True)


def _check_flags(options: argparse.Namespace) -> None:
    if options.map is not None and (options.key, options.value) != (None, None):
        raise ConfigError(
            "--map cannot be used with --key or --value, because it already gives keys and values"
        )
    if options.total and options.key is not None:
        raise ConfigError("--total gives one result for all keys; remove --key or --total")
    needs_reduce = {
        "--total": options.total or None,
        "--combine": options.combine,
        "--sort-values": options.sort_values,
    }
    for flag, value in needs_reduce.items():
        if value is not None and options.reduce is None:
            raise ConfigError(f"{flag} needs a reducer; add one, such as --reduce count")
    if options.top is not None and not (options.reduce or options.map or options.key):
        raise ConfigError("--top ranks keys by their values; for the first records use --head")


def _is_arithmetic(reducer: Any) -> bool:
    return reducer in _ARITHMETIC_REDUCERS or isinstance(reducer, Quantile)


def _is_comparing_reducer(reducer: Any) -> bool:
    if isinstance(reducer, reducers.Reducer):
        return reducer.name.partition("(")[0] in _COMPARING
    return isinstance(reducer, Inline) and not reducer.names.isdisjoint(_COMPARING)


def _pair_element_getter(function: Any, half: int) -> Function:
    """Return a function that extracts a record's keys if ``half`` is 0, or else its values."""
    if isinstance(function, maps.Fields):
        return steps.HalfOfPairs(function, half)
    return steps.ItemsOf(function, keeps_none=half == 0)


def _take_pair_element(records: Pipeline[Any], function: Any, half: int) -> Pipeline[Any]:
    if isinstance(function, maps.Fields):
        return records.flat_map(function).map(steps.value_of if half else steps.key_of)
    return records.flat_map(steps.ItemsOf(function))


def _key_column_names(function: Function) -> tuple[str, ...]:
    if isinstance(function, maps.Fields | maps.MatchedGroups):
        return tuple(_field_column_name(field, function) for field in function.fields)
    if isinstance(function, Inline) and len(function.parameters) < 2:
        return function.result_column_names()
    if function in (maps.words, maps.lower_words):
        return ("word",)
    return ("line",) if maps.is_ready_made(function) else ("key",)


def _field_column_name(field: int | str, function: Function) -> str:
    if isinstance(field, str):
        return field
    if isinstance(function, maps.MatchedGroups):
        names = {number: name for name, number in function.pattern.groupindex.items()}
        return names.get(field, f"group{field}")
    return f"f{field}"


def _reducer_column_name(text: str) -> str:
    return "value" if text.startswith("lambda ") else re.sub(r"^[^(\[]*:", "", text)
