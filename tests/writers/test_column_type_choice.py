"""The Arrow type that a column is saved with, and the type that it is read back with."""

from datetime import datetime
from decimal import Decimal
from itertools import product
from math import nan

import pyarrow as pa

from map_reduce.util.schema import Column, Schema
from map_reduce.writers.arrow_rows import FROM_VALUES, ArrowRows
from map_reduce.writers.arrow_table import TableTypes, cells_to_array
from map_reduce.writers.column_types import (
    EMPTY_DECIMALS,
    cast_to_known_type,
    cast_to_saved_type,
    is_convertible,
    widen_decimal_type,
)
from map_reduce.writers.empty_dicts import insert_placeholders, remove_placeholders
from map_reduce.writers.items import items_to_table
from map_reduce.writers.type_metadata import (
    OriginalTypes,
    are_schemas_equivalent,
    has_original_type,
    restore_batch,
    restored_type,
    to_stored_field,
    with_original_type,
    without_original_type,
)

INT8 = pa.int8()
INT64 = pa.int64()
FLOAT32 = pa.float32()
FLOAT64 = pa.float64()
STRING = pa.string()
NULL = pa.null()
WIDE = pa.decimal128(38, 9)
NARROW = pa.decimal128(2, 1)
ZONED = pa.timestamp("ms", "+02:00")
MAP = pa.map_(STRING, INT8)


def struct(**fields):
    return pa.struct([*fields.items()])


def serialize(field):
    return pa.schema([field]).serialize().to_pybytes()


def known(class_name="", kind=None, **flags):
    return Column("a", class_name, b"" if kind is None else serialize(("a", kind)), **flags)


def saved(kind, own):
    return with_original_type(pa.field("a", kind), own)


def nest(kind):
    """Return a struct that has ``kind`` inside every kind of container."""
    return struct(
        a=pa.list_(kind), b=pa.large_list(kind), c=pa.list_(kind, 2), d=pa.map_(INT8, kind), e=INT8
    )


def check_types(cells, column, *expected):
    """Check the column's types in a file and in a frame. A single type stands for both."""
    array = cells_to_array(cells)
    for use, kind in [("file", expected[0]), ("frame", expected[-1])]:
        cast = cast_to_known_type(array, cells, column, use)
        assert (cast.type, len(cast)) == (kind, len(cells)), (use, cells)
        assert use == "frame" or nan in cells or cast.to_pylist() == cells


def test_null_column_gets_the_type_of_its_class_or_source():
    aliases = {
        "int": "int64",
        "float": "double",
        "bool": "bool",
        "date": "date32",
        "datetime": "timestamp[us]",
        "time": "time64[us]",
        "timedelta": "duration[us]",
        "str": "string",
        "bytes": "binary",
    }
    for column, *expected in [
        *((known(name), pa.type_for_alias(alias)) for name, alias in aliases.items()),
        (None, NULL),
        (known("str", is_unseen=True), NULL),
        (known("Decimal"), WIDE, pa.decimal128(18, 9)),
        (known("str", pa.large_string()), pa.large_string(), STRING),
        (known("", INT8), INT8, INT64),
        (known("", FLOAT32), FLOAT32, FLOAT64),
        (known("", pa.decimal128(18, 2)), pa.decimal128(18, 2)),
        (known("", pa.decimal128(19, 2)), pa.decimal128(19, 2), EMPTY_DECIMALS),
        (known("datetime", has_zone=True), pa.timestamp("us", "UTC")),
        (known("datetime", ZONED, has_zone=True), ZONED, pa.timestamp("us", "+02:00")),
        (known("", pa.list_(INT8, 2)), pa.list_(INT8)),
        (known("", nest(pa.dictionary(INT8, pa.string_view()))), nest(STRING)),
        (known("", pa.map_(pa.binary_view(), INT8)), pa.map_(pa.binary(), INT8)),
        (known("", struct(__no_keys__=NULL)), struct()),
        (known("", pa.struct([pa.field("a", INT8, nullable=False)])), struct(a=INT8)),
        (known("int", pa.fixed_shape_tensor(INT8, [2])), NULL),
    ]:
        check_types([None, None], column, *expected)


def test_source_type_is_used_only_in_files_and_only_if_the_values_fit():
    for cells, column, *expected in [
        ([1], known("int", INT8), INT8, INT64),
        ([300], known("int", INT8), INT64),
        ([1], known("str", STRING), INT64),
        ([1.0], known("int", INT8), FLOAT64),
        ([0.5, nan], known("float", FLOAT32), FLOAT32, FLOAT64),
        ([0.1], known("float", FLOAT32), FLOAT64),
        ([1], known("float"), FLOAT64),
        ([2**53 + 1], known("float"), INT64),
        (["1"], known("float"), STRING),
        ([1], known("Decimal"), WIDE, INT64),
        ([1], known("Decimal", NARROW), NARROW, INT64),
        ([Decimal("1.5")], None, WIDE, NARROW),
        ([Decimal("1.5")], known("Decimal", NARROW), NARROW),
        ([2**63], known("int", pa.uint64()), pa.uint64(), pa.decimal128(19, 0)),
        ([[1]], known("", pa.list_(INT8, 1)), pa.list_(INT8, 1), pa.list_(INT64)),
        ([[1], None], known("", pa.list_(INT8, 1)), pa.list_(INT8), pa.list_(INT64)),
        ([[("k", 1)]], known("", MAP), MAP, pa.list_(struct(field_0=STRING, field_1=INT64))),
        ([datetime(2020, 1, 2)], known("datetime", ZONED), pa.timestamp("us")),
    ]:
        check_types(cells, column, *expected)


def test_frame_column_returns_to_its_saved_type_only_if_the_values_fit():
    for values, kind, expected in [
        ([1], INT8, INT8),
        ([300], INT8, INT64),
        ([2], pa.bool_(), INT64),
        ([1], NARROW, NARROW),
        ([Decimal("123456789.1")], FLOAT32, pa.decimal128(10, 1)),
        ([Decimal(2**63)], pa.uint64(), pa.uint64()),
        ([0.5, nan, None], FLOAT32, FLOAT32),
        ([0.1, nan], FLOAT32, FLOAT64),
        ([[0.1]], pa.list_(FLOAT32), pa.list_(FLOAT64)),
        (["a"], pa.dictionary(INT8, pa.large_string()), pa.large_string()),
        ([[1], None], pa.list_(INT8, 1), pa.list_(INT8)),
    ]:
        assert cast_to_saved_type(pa.array(values), kind).type == expected
    large = pa.array([[1]], pa.large_list(INT64))
    assert cast_to_saved_type(large, pa.list_(INT8)).type == pa.large_list(INT8)


def test_decimals_get_the_first_preferred_scale_that_fits():
    for precision, scale, places in [
        (38, 9, 9),
        (29, 0, 9),
        (30, 0, 0),
        (32, 2, 2),
        (10, 10, 18),
        (30, 10, 18),
        (31, 10, 10),
        (20, 19, 28),
        (30, 29, 29),
        (1, -30, 0),
        (1, 38, 38),
    ]:
        assert widen_decimal_type(pa.decimal128(precision, scale)) == pa.decimal128(38, places)
    for kind in (pa.decimal256(39, 0), pa.decimal128(1, 39)):
        assert widen_decimal_type(kind) == kind
    assert widen_decimal_type(nest(NARROW)) == nest(WIDE)


def test_types_are_convertible_within_their_family_and_from_ints_to_numbers():
    families = [
        [INT8, pa.uint64()],
        [FLOAT32, FLOAT64],
        [NARROW, WIDE],
        [pa.bool_()],
        [pa.date32(), pa.date64()],
        [pa.time32("s"), pa.time64("us")],
        [pa.duration("s"), pa.duration("ns")],
        [pa.timestamp("s"), pa.timestamp("ns")],
        [ZONED, pa.timestamp("s", "UTC")],
        [STRING, pa.large_string()],
        [pa.binary(), pa.large_binary(), pa.binary(2)],
        [pa.list_(INT8), pa.large_list(INT64), pa.list_(INT8, 2)],
        [pa.list_(STRING)],
        [struct(a=INT8, b=INT8), struct(b=INT64, a=INT8)],
        [struct(a=INT8, b=STRING)],
        [struct(a=INT8, c=INT8)],
    ]
    kinds = [(at, kind) for at, family in enumerate(families) for kind in family]
    for (at, own), (to, kind) in product(kinds, kinds):
        assert is_convertible(own, kind) is (at == to or (at == 0 and to <= 2)), (own, kind)
    for own, kind in [
        (NULL, INT8),
        (pa.list_(INT8), pa.list_(FLOAT32)),
        (struct(a=INT8), struct(a=FLOAT32, b=INT8)),
    ]:
        assert is_convertible(own, kind)
        assert not is_convertible(kind, own)
    assert not is_convertible(pa.decimal128(20, 0), INT64)


def test_original_type_is_recorded_next_to_other_metadata():
    field = pa.field("a", INT8, metadata={b"unit": b"m"})
    noted = with_original_type(field, INT64)
    assert [*noted.metadata] == [b"unit", b"map_reduce.own_type"]
    assert (has_original_type(field), has_original_type(noted)) == (False, True)
    assert without_original_type(noted).metadata == field.metadata
    assert without_original_type(saved(INT8, INT64)).metadata is None
    for corrupt in (b"", b"a", b"YWJjZGVmZ2g="):
        assert restored_type(field.with_metadata({b"map_reduce.own_type": corrupt})) == INT8


def test_restored_type_is_the_original_except_for_maps_and_null_parts():
    for stored, own, expected in [
        (FLOAT64, INT64, INT64),
        (STRING, INT64, STRING),
        (INT8, NULL, INT64),
        (MAP, pa.list_(INT8), MAP),
        (pa.list_(INT8, 2), NULL, pa.list_(INT64)),
        (pa.list_(INT8), STRING, pa.list_(INT8)),
        (pa.large_list(WIDE), pa.list_(NARROW), pa.list_(NARROW)),
        (pa.list_(WIDE), pa.large_list(NARROW), pa.list_(NARROW)),
        (pa.large_list(WIDE), pa.large_list(NARROW), pa.large_list(NARROW)),
        (struct(a=INT8), NULL, struct(a=INT64)),
        (struct(a=INT8), STRING, struct(a=INT8)),
        (struct(a=INT8, b=WIDE), struct(b=NARROW), struct(a=INT64, b=NARROW)),
    ]:
        assert restored_type(saved(stored, own)) == expected


def test_empty_structs_are_stored_with_a_placeholder_at_any_depth():
    filled = struct(__no_keys__=NULL)
    assert insert_placeholders(nest(struct())) == nest(filled)
    assert remove_placeholders(nest(filled)) == nest(struct())
    kind = struct(a=struct(), b=INT8)
    for own in (kind, struct(a=struct(), b=INT64)):
        stored = to_stored_field(saved(kind, own))
        assert (stored.type, restored_type(stored)) == (struct(a=filled, b=INT8), own)


def test_batch_is_restored_only_if_its_values_still_fit_the_original_type():
    for value, stored, own, fits in [
        (1, INT8, INT64, True),
        (0.5, FLOAT64, FLOAT32, True),
        (0.1, FLOAT64, FLOAT32, False),
        (0.1, FLOAT64, pa.float16(), False),
        (
            {"a": 1, "b": [0.1]},
            struct(a=INT8, b=pa.list_(FLOAT64)),
            struct(a=INT8, b=pa.list_(FLOAT32)),
            False,
        ),
        (1.5, FLOAT64, INT64, False),
        (Decimal("1.25"), WIDE, NARROW, False),
    ]:
        schema = pa.schema([saved(stored, own)], {b"file": b"kept"})
        batch = restore_batch(pa.record_batch([pa.array([value], stored)], schema=schema))
        assert (batch.to_pydict(), batch.schema.types) == (
            {"a": [value]},
            [own if fits else stored],
        )
        assert (batch.schema.metadata, batch.schema[0].metadata) == (schema.metadata, None)


def test_schemas_are_equivalent_if_stored_and_restored_types_match():
    for field, expected in [
        (saved(INT8, NULL), True),
        (saved(INT8, INT8), False),
        (saved(pa.int16(), INT64), False),
    ]:
        schemas = [pa.schema([("b", INT8), one]) for one in (saved(INT8, INT64), field)]
        assert are_schemas_equivalent(*schemas) is expected


def test_common_original_type_holds_the_values_of_all_files():
    for kinds, expected in [
        ([], WIDE),
        ([NARROW], NARROW),
        ([NARROW, WIDE], WIDE),
        ([NULL, NARROW, pa.decimal128(3, 3)], pa.decimal128(4, 3)),
        ([NARROW, FLOAT64], pa.decimal256(76, 56)),
        ([NARROW, STRING], WIDE),
    ]:
        types = OriginalTypes(pa.schema([saved(WIDE, kind)]) for kind in kinds)
        assert restored_type(types.annotate_schema(pa.schema([("a", WIDE)]))[0]) == expected


def test_frame_columns_are_saved_with_their_original_type():
    decimals = pa.array([Decimal("1.5")])
    for array, metadata, source, expected in [
        (decimals, None, None, saved(NARROW, NARROW)),
        (decimals, FROM_VALUES, None, saved(WIDE, NARROW)),
        (decimals, {b"k": b"v"}, None, pa.field("a", NARROW, metadata={b"k": b"v"})),
        (pa.nulls(1, EMPTY_DECIMALS), None, None, saved(WIDE, NULL)),
        (pa.nulls(1, NARROW), None, None, saved(NARROW, NARROW)),
        (pa.array([1, None], EMPTY_DECIMALS), None, None, pa.field("a", EMPTY_DECIMALS)),
        (pa.array([1]), None, saved(INT8, INT64), saved(INT8, INT64)),
        (pa.array([1], pa.int32()), None, saved(INT8, INT64), pa.field("a", pa.int32())),
    ]:
        table = pa.table([array], schema=pa.schema([pa.field("a", array.type, metadata=metadata)]))
        schema = Schema(() if source is None else (known(saved=serialize(source)),))
        field = items_to_table([ArrowRows(table)], None, TableTypes("file", schema)).field(0)
        assert (field, field.metadata) == (expected, expected.metadata)
        assert items_to_table([ArrowRows(table)], None, TableTypes("frame", schema)) == table
