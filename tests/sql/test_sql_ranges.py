"""How a query is prepared and divided into ranges, with SQLite or a scripted connection."""

import math
import random
from dataclasses import replace
from datetime import date, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from databases import on_sqlite

from map_reduce.errors import ConfigError
from map_reduce.sql.backends import get_backend
from map_reduce.sql.boundaries import RANGES_MAX, RANGES_MIN, ROWS_PER_RANGE, find_boundaries
from map_reduce.sql.database import parse_database
from map_reduce.sql.failures import ReadError
from map_reduce.sql.query_text import double_percent_operators, find_list_parameters, prepare_query
from map_reduce.sql.reading import Query, Range
from map_reduce.sql.sqlite_file import SqliteFile

POSTGRESQL, MYSQL, SQLITE = map(get_backend, ("postgresql", "mysql", "sqlite"))


def find_on_server(low, high, count, tile_starts=()):
    """Return the boundaries for a PostgreSQL column with this extent and these quantiles."""
    connection = SimpleNamespace(
        dialect=SimpleNamespace(name="postgresql"),
        execute=lambda *_: SimpleNamespace(one=lambda: (low, high, count)),
        scalars=lambda *_: tile_starts,
    )
    return find_boundaries(connection, sa.column("v"), {})


def test_consecutive_ids_are_divided_evenly_into_a_limited_number_of_ranges():
    assert find_on_server(None, None, 0) == []
    for count, ranges in [
        (1, 1),
        (3, 3),
        (10 * RANGES_MIN, RANGES_MIN),
        (20 * ROWS_PER_RANGE, 20),
        (2 * RANGES_MAX * ROWS_PER_RANGE, RANGES_MAX),
    ]:
        size = count // ranges
        assert find_on_server(5, count + 4, count) == [*range(5 + size, count + 5, size)]


def test_sparse_or_repeated_ids_are_divided_at_their_quantiles():
    for high, uses_quantiles in [(99, True), (100, False), (200, False), (201, True)]:
        assert (find_on_server(1, high, 100, [1, 7, 7, 9]) == [7, 9]) == uses_quantiles


def test_only_finite_numbers_and_dates_are_boundaries():
    assert find_on_server(0.0, math.nan, 9, [0.0, -math.inf, 2.5, math.nan]) == [2.5]
    assert find_on_server(Decimal(0), Decimal(9), 9, [0, Decimal(1), Decimal("NaN")]) == [1]
    day = date(2026, 1, 2)
    assert find_on_server(date.min, "infinity", 9, [date.min, day, "infinity"]) == [day]
    with pytest.raises(ReadError, match="numbers or dates, but 'v' has values of type str"):
        find_on_server("a", "b", 9)


def test_boundaries_in_the_repeated_autumn_hour_are_in_chronological_order():
    class Autumn(tzinfo):
        def utcoffset(self, moment):
            return timedelta(hours=2 - moment.fold)

    first = datetime(2026, 10, 25, 2, 40, tzinfo=Autumn())
    times = [first.replace(hour=1), first, first.replace(minute=10, fold=1), first.replace(fold=1)]
    boundaries = find_on_server(times[0], times[-1], 9, times)
    assert [*map(datetime.timestamp, boundaries)] == [*map(datetime.timestamp, times[1:])]
    naive = datetime(2026, 1, 2)
    assert find_on_server(naive, naive, 9, [naive, naive]) == [naive]
    assert boundaries[0].tzinfo is timezone.utc


@on_sqlite
def test_each_row_is_in_exactly_one_range(db):
    rng = random.Random(0)
    columns = [[*range(-4, 4), None], [-50, 0, 0, 0, 0.5, "", "a", None], [None], [7]]
    columns.append([rng.randrange(-3, 3) ** 3 for _ in range(30)])
    values = [value for column in columns for value in column]
    db.fill("", values)
    first = 0
    for column in columns:
        ids = range(first, first + len(column))
        text = "select * from t where id in :ids"
        query = Query(parse_database(db.url), text, {"ids": [*ids]}, "v")
        parts = [[row["id"] for row in query.read(part)] for part in query]
        assert sorted(number for part in parts for number in part) == [*ids]
        assert (max(map(len, parts)) < len(ids)) == (len(ids) > 1)
        first = ids.stop


def test_range_is_named_by_its_boundaries_even_if_they_are_zero():
    ranges = [Range(), Range("v"), Range("v", 0), Range("v", None, 0), Range("v", 0, 1)]
    conditions = ["v NULL", "0 <= v", "v < 0", "0 <= v < 1"]
    assert [*map(repr, ranges)] == ["<all rows>", *(f"<rows with {one}>" for one in conditions)]


def test_sqlite_file_is_recognized_by_its_inode_and_either_its_device_or_its_version(tmp_path):
    (tmp_path / "a.db").touch()
    file = SqliteFile.find(str(tmp_path / "a.db"))
    changed = replace(file, version=(1, 1))
    changed.check_visible()
    replace(file, machine_id="other", device=-1).check_visible()
    for other in [
        replace(file, inode=-1),
        replace(file, path=str(tmp_path / "b.db")),
        replace(changed, machine_id="other"),
        replace(changed, device=-1),
    ]:
        with pytest.raises(ReadError, match="does not see the file"):
            other.check_visible()


def test_colons_and_semicolons_in_literals_and_comments_are_not_code():
    for backend, parts in {
        POSTGRESQL: ["'; :a'", '"; :a"', r"E'\'; :a'", "$x$ $$; :a$x$", "/*;\n :a*/", "--; :a\n"],
        MYSQL: [r"'\'; :a'", r'"\"; :a"', "`; :a`", "#; :a\n", "-- ; :a\n", "/*; :a*/"],
        SQLITE: ["[; :a]", "`; :a`", r"'\'", "x[1:last]"],
    }.items():
        for part in parts:
            prepared = prepare_query(f"select {part},:b,'' ; -- end", ["b"], backend)
            assert prepared == "select " + part.replace(":", r"\:") + ", :b ,''"
    assert prepare_query("select :b::date", ["b"], POSTGRESQL) == r"select  :b \:\:date"
    assert prepare_query("select 1--:b", ["b"], MYSQL) == "select 1-- :b "
    assert double_percent_operators("a % '%' /*%*/") == "a %% '%' /*%*/"
    assert find_list_parameters("a IN  :x and b in (:y) join :z") == {"x"}


def test_query_must_be_one_statement_with_exactly_the_given_parameters():
    for query, names, message in [
        (" ; -- nothing", [], "single statement"),
        ("select 1; select 2", [], "single statement"),
        ("select ':a'", ["a"], "does not contain :a"),
        *((f"select 1{before}:a", [], "params has no 'a'") for before in " =<>(,"),
    ]:
        with pytest.raises(ConfigError, match=message):
            prepare_query(query, names, SQLITE)
