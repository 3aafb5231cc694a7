"""Keys and cells that allow two results cause an error, whose hints lead to each result."""

from contextlib import closing
from datetime import date, datetime, timezone
from decimal import Decimal
from uuid import UUID

import pytest

from map_reduce import Cache, Csv, JsonLines, Options, maps, reducers
from map_reduce.errors import BadKeyError, ConfigError, InputError
from map_reduce.execution.joins.key_checks import JoinKeySummary, check_stored_keys
from map_reduce.execution.outputs.item_writers import SamplingWriter
from map_reduce.scheduling.jobs import stages
from map_reduce.util.key_kinds import STRINGS_MAX, KeyTraits, find_join_conflict
from map_reduce.util.text_ranking import check_ranking, find_witnesses

pytestmark = pytest.mark.workers

DAY, NAIVE = date(2024, 1, 1), datetime(2024, 1, 1)
AWARE = NAIVE.replace(tzinfo=timezone.utc)
SKIPPING = Options(on_bad_record="skip")


def column(name, values):
    return [{name: value} for value in values]


def traits_of(keys, key="a"):
    traits = KeyTraits(key)
    traits.add(keys)
    return traits


@pytest.fixture
def write(tmp_path):
    def write_lines(name, *lines):
        (tmp_path / name).write_text("\n".join([*lines, ""]), encoding="utf-8")
        return tmp_path / name

    return write_lines


@pytest.mark.parametrize(
    ("lefts", "rights", "is_conflict"),
    [
        (["1"], [1], True),
        ([1, "2"], [1, 2], True),
        (["Ada"], [1], True),
        ([DAY], [NAIVE], True),
        (["2024-01-01"], [DAY], True),
        ([NAIVE, AWARE], [AWARE], True),
        ([UUID(int=1)], [str(UUID(int=1))], True),
        ([Decimal("0.1")], [0.1], True),
        (["1.0", "2.0"], ["1", "2"], True),
        (["2.0", "2.1", "3"], ["2.0", "2.1", "3"], False),
        (["0420", "1200"], ["40", "1200"], False),
        (["007"], ["7.0"], True),
        (["2", "2.0"], ["2"], True),
        (["2", "2.0"], ["2", "2.0"], False),
        (["3.10", "3.11"], ["3.9", "3.11"], False),
        (["a", ""], ["", "b"], True),
        (["02134", "90210"], ["2134", "90210"], True),
        (["02134", "90210"], ["90210", "0"], False),
        (["02134", "7"], ["7"], False),
        (["02134"], ["02134", "999"], False),
        (["a", ""], ["a", None], False),
        ([1, 0.5], [1.5, Decimal("0.5"), True], False),
        ([1, "A12"], [2, "A12"], False),
        (["n/a"], [2], False),
        ([float("nan")], ["1"], False),
        ([object()], [1], False),
        ([], [1], False),
    ],
)
def test_join_keys_conflict_only_if_they_cannot_match(lefts, rights, is_conflict):
    sides = traits_of(lefts), traits_of(rights)
    assert bool(find_join_conflict(*sides, [0], is_complete=True)) == is_conflict
    assert bool(find_join_conflict(*sides[::-1], [0], is_complete=True)) == is_conflict


@pytest.mark.parametrize("keys", [[10115, "10115"], [DAY, "2024-01-01"], [True, "false"]])
def test_group_key_must_not_mix_values_with_their_text(keys):
    with pytest.raises(BadKeyError, match="the key 'b' has"):
        KeyTraits(("a", "b")).add_group_keys([("Rome", key) for key in keys])
    KeyTraits("a").add_group_keys([keys[0], "total", None])


@pytest.mark.parametrize(
    ("values", "hint"),
    [
        (["9", "100", "", None], '"a": int'),
        (["1", "2", "N/A"], r"missing=\['N/A'\]"),
        (["9", "100", "inf", "nan", "#DIV/0!"], '"a": float'),
        (["-1", "-2"], '"a": int'),
        (["9,5", "10,25"], '"a": float'),
        (["$9.39", "$44.25"], '"a": float'),
        (["9,500", "12,000"], '"a": int'),
        (["12/31/2025", "01/15/2026"], "%m/%d/%Y"),
        (["02.01.2024", "01.02.2024"], "%d.%m.%Y"),
        (["01/15/2025", "12/31/2025"], None),
        (["2025-12-31", "2026-01-15"], None),
        (["10115", "80331", "01067", ""], None),
        (["9", "10", "A1"], None),
        (["1.2.3", "1.10.0"], None),
        ([9, 100], None),
        (["$1.50", "$2.25"], None),
        (["030 123", "9 100"], None),
        (["10.100.100.100", "9.100.100.100"], None),
    ],
)
def test_ranking_is_rejected_only_if_text_order_differs(values, hint):
    for cells in (values, [cell for value in values for cell in find_witnesses([value])]):
        if hint is None:
            check_ranking(cells, "a")
            continue
        with pytest.raises(BadKeyError, match=hint):
            check_ranking(cells, "a")


@pytest.mark.parametrize("is_shuffled", [False, True])
def test_join_sees_every_key(read, monkeypatch, is_shuffled):
    if is_shuffled:
        monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", -1)
    mixed = read(column("k", [*range(10, 6000), "2", *range(6000, 9000)]), options=SKIPPING)
    few = read(column("k", [2, 10]))
    with pytest.raises(BadKeyError, match=r"(?s)'k' has numbers as text.*'2'.*join\('k'\) at"):
        mixed.join(few, "k").count()
    assert mixed.join(few, lambda row: row["k"]).count() == 1
    assert mixed.assign(k=lambda row: int(row["k"])).join(few, "k").count() == 2


def test_broadcast_join_rejects_ints_before_its_task_ends(read):
    def generate(_):
        yield from ({"k": number} for number in range(20_000))
        raise AssertionError("the keys were not checked")

    joined = read([0]).flat_map(generate).join(read(column("k", ["2"])), "k", broadcast=True)
    with pytest.raises(BadKeyError, match="numbers as text"):
        joined.count()


def test_broadcast_join_compares_the_keys_of_all_tasks(read, tmp_path):
    unmatched, matched, few = (read(column("k", keys)) for keys in (["Ada"] * 9, [1], [1]))
    rows = unmatched.concat(read(column("k", ["Ada", None])))
    joined = rows.join(few, "k", "left", broadcast=True)
    with pytest.raises(BadKeyError, match=r"join\('k'.*These never match"):
        joined.save(tmp_path / "out")
    assert not [*tmp_path.glob("out/*")]
    assert unmatched.concat(matched).join(few, "k", broadcast=True).count() == 1


def test_finding_of_a_cached_join_is_reported_again(read, write):
    paths = [write(f"{name}.csv", "k", name) for name in "ab"]
    rows = read(Csv(*paths), options=Options(cache=True)).concat(read(column("k", ["c"])))
    for _ in range(2):
        with pytest.raises(BadKeyError, match="These never match"):
            rows.join(read(column("k", [1])), "k", "left", broadcast=True).collect()


@pytest.mark.parametrize(
    "reducer",
    [reducers.max, reducers.min, reducers.top(1), {"n": reducers.count, "a": reducers.bottom(2)}],
)
def test_reducer_rejects_numerals_that_its_combiner_would_hide(server, write, reducer):
    rows = Csv(write("a.csv", "k,v", *["a,9", "a,100", "a,25"] * 400))
    pairs = server.read(rows, options=SKIPPING).map(lambda row: (row["k"], row["v"]))
    for run in (
        pairs.reduce_by_key(reducer).collect,
        pairs.sort(0).map(tuple).reduce_by_key(reducer).collect,
        server.startup(rows, maps.fields("k", value="v"), reducer).result,
    ):
        with pytest.raises(BadKeyError, match=r"compared as text.*number=.*key=str"):
            run()


def test_reducer_ranks_text_if_that_is_confirmed_or_makes_no_difference(read):
    pairs = read([("a", "9"), ("a", "100")] * 50)
    confirmed = {"max": lambda key, values: max(values, key=str), "top": reducers.top(1, key=str)}
    assert pairs.reduce_by_key(confirmed).collect() == [("a", {"max": "9", "top": ["9"]})]
    mixed = pairs.concat(read([("a", "1st"), *[("b", "5"), ("b", "70")] * 50]))
    assert dict(mixed.reduce_by_key(reducers.max).collect()) == {"a": "9", "b": "70"}
    assert dict(mixed.reduce_by_key(reducers.top(2)).collect()) == {"a": ["9"] * 2, "b": ["70"] * 2}


def test_currencies_of_different_tasks_are_not_added(read):
    def total(*amounts):
        first, second = (read([{"k": 1, "n": amount}]) for amount in amounts)
        return first.concat(second).map(maps.fields("k", number="n")).reduce_by_key(reducers.sum)

    assert total("$10", "10 USD").collect() == total("$10", "10").collect() == [(1, 20)]
    with pytest.raises(BadKeyError, match="'n' have different currencies"):
        total("$10", "€10").collect()
    with pytest.raises(BadKeyError, match="different currencies"):
        read(["a $10 a €10"]).flat_map(maps.groups(r"(a) (\S+)", number=2)).collect()


@pytest.mark.parametrize("how", ["inner", "outer"])
def test_empty_cells_on_both_sides_need_a_decision(read, write, how):
    paths = write("a.csv", "n,k", "1,", "2,x"), write("b.csv", "m,k", "1,", "2,x")
    left, right = (read(Csv(path)) for path in paths)
    with pytest.raises(BadKeyError, match="empty cells in the key 'k'"):
        left.join(right, "k", how).count()
    assert left.join(right, lambda row: row["k"], how).count() == 2
    typed = read(Csv(paths[0], types={"k": str}))
    assert typed.join(right, "k", how).count() == {"inner": 1, "outer": 3}[how]


@pytest.mark.parametrize("how", ["inner", "left", "outer"])
@pytest.mark.parametrize("spelling", ["007", "7.0"])
def test_join_rejects_two_spellings_of_a_number_unless_a_side_is_typed(read, write, how, spelling):
    paths = write("a.csv", "k", spelling, "120"), write("b.csv", "k", "7", "120")
    with pytest.raises(BadKeyError, match=f"'{spelling}', and .* '7'.*the type str"):
        read(paths[0]).join(read(paths[1]), "k", how).count()
    typed = read(Csv(paths[0], types={"k": str})).rename(k="code")
    for other in (Csv(paths[1]), Csv(paths[1], types={"k": str}), column("k", ["7", "120"])):
        joined = typed.join(read(other), left_on="code", right_on="k", how=how)
        assert joined.count() == {"inner": 1, "left": 2, "outer": 3}[how]


@pytest.mark.parametrize("how", ["inner", "outer"])
def test_join_accepts_untyped_versions_and_codes(read, write, how):
    left = read(Csv(write("a.csv", "version,code", "2.0,0420", "3,1200")))
    right = read(Csv(write("b.csv", "version,code", "2.0,40", "3,1200")))
    assert left.join(right, "version", how).count() == 2
    assert left.join(right, "code", how).count() == {"inner": 1, "outer": 3}[how]


@pytest.mark.parametrize("how", ["inner", "outer"])
@pytest.mark.parametrize("count", [9, 2 * STRINGS_MAX])
def test_join_finds_lost_zeros_in_any_file(read, write, tmp_path, how, count):
    write("a1.csv", "k", *(f"{n:06}" for n in range(1, count)))
    write("a2.csv", "k", "099999")
    padded = read(Csv(tmp_path / "a*.csv")).persist()
    with pytest.raises(BadKeyError, match="codes with leading zeros"):
        padded.join(read(Csv(write("b.csv", "k", "99999"))), "k", how).count()


def test_join_that_was_cached_with_types_is_checked_without_them(read, write):
    paths = write("a.csv", "k", "7.0"), write("b.csv", "k", "7")

    def count(types):
        rows = read(Csv(paths[0], types=types), options=Options(cache=Cache()))
        return rows.join(read(Csv(paths[1])), "k").count()

    assert count({"k": str}) == 0
    with pytest.raises(BadKeyError, match="These never match"):
        count(None)


@pytest.mark.parametrize("how", ["inner", "outer"])
def test_strings_of_json_are_joined_as_they_are(read, write, how):
    rows = read(JsonLines(write("a.jsonl", *(f'{{"k": "{k}"}}' for k in ("", "", "2", "2.0")))))
    assert rows.join(rows.aggregate("k", n=reducers.count), "k", how).count() == 4


def test_rows_that_a_parquet_reader_could_skip_are_checked(read, write, tmp_path):
    pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    keys = [*map(str, range(3000)), "1.0"]
    parquet.write_table(pa.table({"k": keys, "n": range(len(keys))}), tmp_path / "a.parquet")
    rows, few = read(tmp_path / "a.parquet"), read(Csv(write("b.csv", "k", "1")))
    with pytest.raises(BadKeyError, match=r"'1\.0'"):
        rows.join(few, "k", broadcast=True).count()
    assert rows.filter(lambda row: row["n"] < 3000).join(few, "k", broadcast=True).count() == 1
    assert rows.top(1, "k") == [{"k": "999", "n": 999}]


def test_grouping_sees_every_key(read):
    rows = read(column("k", [*range(3000), "1"]), options=SKIPPING)
    for groups in (rows.count_by("k"), rows.group_by("k"), rows.aggregate("k", n=reducers.count)):
        with pytest.raises(BadKeyError, match="numbers as text, such as '1'"):
            groups.count()
    assert rows.count_by(lambda row: row["k"]).count() == 3001


def test_concat_rejects_a_mixed_column_only_if_it_is_used(read, write):
    paths = write("a.csv", "zip,n", "10115,1"), write("b.csv", "zip,n", "10115,1", "01067,1")
    both = read(Csv(paths[0], types="infer")).concat(read(Csv(paths[1], types="infer")))
    with pytest.raises(ConfigError, match="'zip' is text in one input and int in another"):
        both.filter(lambda row: row["zip"] == 10115).count()
    assert both.count_by("n").collect() == [(1, 3)]
    assert both.assign(zip=lambda row: str(row["zip"])).count_by("zip").count() == 2


@pytest.mark.parametrize("options", [Options(), Options(seed=1), SKIPPING], ids=range(3))
def test_sort_and_top_reject_numerals_unless_text_order_is_confirmed(read, write, options):
    path = write("a.csv", "g,n", *(f"a,{n}" for n in [*range(1000, 3000), 9, *range(3000, 5000)]))
    amounts = read(Csv(path), options=options)
    for action in (
        lambda: amounts.top(1, "n"),
        lambda: amounts.sort("n", reverse=True).limit(1).collect(),
        lambda: amounts.sort("n").count(),
        lambda: amounts.sort(["g", "n"], reverse=[False, True]).collect(),
        lambda: amounts.aggregate(most=("n", reducers.max)).collect(),
        lambda: amounts.filter(bool).aggregate("g", most=("n", reducers.top(2))).collect(),
    ):
        with pytest.raises(BadKeyError, match=r"""'9' ranks above .*types=\{"n": int\}"""):
            action()
    assert amounts.top(1, lambda row: row["n"])[0]["n"] == "9"
    for kind, largest in ((str, "9"), (int, 4999)):
        typed = read(Csv(path, types={"n": kind}), options=options).rename(n="m")
        assert typed.top(1, "m")[0]["m"] == largest
        assert typed.aggregate(most=("m", reducers.max)).collect() == [{"most": largest}]


def test_text_order_is_accepted_if_a_cell_is_a_word_or_the_winner_is_the_same(read):
    codes = read(column("n", [*map(str, range(3000)), "1A"]))
    assert codes.top(1, "n") == codes.sort("n").collect()[-1:] == [{"n": "999"}]
    assert codes.aggregate(n=("n", reducers.max)).collect() == [{"n": "999"}]
    same = read(column("n", ["9", "10", "95"]))
    assert same.top(1, "n") == same.aggregate(n=("n", reducers.max)).collect() == [{"n": "95"}]


@pytest.mark.parametrize("rows", [1, 500])
def test_aggregates_do_not_take_empty_cells_as_values(read, write, rows):
    path = write("a.csv", "id,day", *["1,2025-01-01"] * rows, "2,")
    results = {reducers.count: rows, reducers.count_distinct: 1, reducers.min: "2025-01-01"}
    for reducer, result in results.items():
        with pytest.raises(BadKeyError, match="'day' has empty cells"):
            read(Csv(path)).aggregate(x=("day", reducer)).collect()
        typed = read(Csv(path, types={"day": str}))
        assert typed.aggregate(x=("day", reducer)).collect() == [{"x": result}]
    included = read(Csv(path)).aggregate(x=(lambda row: row["day"], reducers.count))
    assert included.collect() == [{"x": rows + 1}]


def test_amounts_in_different_currencies_are_not_added(read, write, tmp_path):
    write("a.csv", "id,price", "1,$10", "2,USD 5")
    total = {"x": ("price", reducers.sum)}
    files = Csv(tmp_path / "*.csv", types={"price": float})
    assert read(files).aggregate(**total).collect() == [{"x": 15}]
    write("b.csv", "id,price", "3,€10")
    with pytest.raises(InputError, match=r"different currencies \(\$ and €\)"):
        read(files, options=SKIPPING).aggregate(**total).collect()
    converted = Csv(tmp_path / "*.csv", types={"price": lambda text: float(text.strip("$€USD"))})
    assert read(converted).aggregate(**total).collect() == [{"x": 25}]


def test_other_spelling_of_a_column_works_after_assign(read, write, tmp_path):
    write("a.csv", "id,Unit Price", "1,5")
    write("b.csv", "id,unit_price", "2,7")
    taxed = read(Csv(tmp_path / "*.csv", types="infer")).assign(
        a="id", tax=lambda r: r["unit_price"]
    )
    assert taxed.map(lambda row: row["unit_price"] + row["tax"]).collect() == [10, 14]
    assert taxed.map(type, concurrency=1).collect() == [dict, dict]


def test_broadcast_join_accepts_a_file_whose_ids_are_all_words(read):
    ids = read([*column("id", range(30_000)), *column("id", [f"A{n}" for n in range(30_000)])])
    assert ids.join(read(column("id", [5, 7])), on="id", broadcast=True).count() == 2


@pytest.mark.parametrize("cells", [["9%", "100%"], ["31-Dec-2025", "02-Jan-2026"]])
def test_percentages_and_dates_with_month_names_are_not_ranked_as_text(cells):
    with pytest.raises(BadKeyError, match="compared as text"):
        check_ranking(cells, "a")


def test_shuffled_join_finds_two_spellings_in_a_sample_that_the_master_drops(tmp_path):
    def store_samples(name, tasks):
        samples = []
        for keys in tasks:
            with closing(SamplingWriter(tmp_path / "out", summaries=[JoinKeySummary("k")])) as one:
                one.keys += keys
                one.values += keys
                one.finish()
                samples.append(one.sample())
        kept = stages._downsample(tuple(samples))
        (tmp_path / name).write_bytes(b"".join(sample.inline for sample in kept))
        return tmp_path / name

    right = store_samples("right", [["7"]])
    check_stored_keys("kk", [store_samples("left", [["001"]] * 100), right], [0])
    left = store_samples("left", [["001"], ["007"], *[["001"]] * (stages.SAMPLES_MAX - 1)])
    with pytest.raises(BadKeyError, match="codes with leading zeros"):
        check_stored_keys("kk", [left, right], [0])
