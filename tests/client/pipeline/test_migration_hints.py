"""Code written for Spark, pandas or a pool gets a message that suggests our equivalent."""

import functools
import heapq
import math
import operator

import pytest

from map_reduce import Csv, Excel, Files, Options, ServerInterface, reducers
from map_reduce.cli.output import check_bad_records_file
from map_reduce.errors import (
    ConfigError,
    FunctionError,
    InputError,
    InputTypeError,
    MapReduceWarning,
    OutputError,
    ReduceError,
)

PAIRS = [(2, 3), (2, 4)]
FOLD = r"functools\.reduce\(function, values\).*fold_by_key\(function\)"


@pytest.mark.parametrize("functions", [[operator.mul], [max], [reducers.collect, operator.add]])
def test_built_in_function_of_two_values_is_rejected_as_reducer(read, functions):
    with pytest.raises(FunctionError, match=FOLD):
        read(PAIRS).reduce_by_key(*functions)


def keep_first(v1, v2):
    """A docstring changes nothing."""
    return v1


@pytest.mark.parametrize(
    "function",
    [
        keep_first,
        max,
        functools.partial(min, key=len),
        lambda a, b: a,
        lambda old, new: new,
        lambda x, y: x * y,
        lambda total, n: total * n,
        lambda s, t: f"{s},{t}",
        lambda a, _: a,
        lambda a, b: [*a, *b],
        lambda a, b: heapq.nlargest(2, a + b),
        lambda a, b: tuple(map(operator.add, a, b)),
        lambda a, b: a or b,
        lambda a, b: [a, b],
        lambda a, b: f"{a},{b}",
        lambda a, b: a + "," + str(b),
        lambda p, q: operator.add(q, p),
        lambda row_a, row_b: row_a if len(row_a) > len(row_b) else row_b,
        lambda a, b: [x + y for x, y in zip(a, b, strict=True)],
    ],
)
def test_function_of_two_values_is_rejected_as_reducer(read, function):
    with pytest.raises(FunctionError, match=FOLD):
        read(PAIRS).reduce_by_key(function)


@pytest.mark.parametrize(
    ("function", "result"),
    [
        (lambda a, b: sum(b), 7),
        (lambda x, y: y[0], 3),
        (lambda key, values: key, 2),
        (lambda a, b: (a, sum(b)), (2, 7)),
        (lambda x, y: x + y[-1], 6),
        (lambda total, orders: (total, orders), (2, [3, 4])),
        (lambda a, b: (a, b.count(4)), (2, 1)),
        (lambda x, y: (x, heapq.nlargest(1, y)), (2, [4])),
        (lambda x, y: (x, ",".join(map(str, y))), (2, "3,4")),
        (lambda a, b: a in b, False),
        (lambda a, b: [a, *b], [2, 3, 4]),
        (lambda a, b: [a * n for n in b], [6, 8]),
        (lambda a, b: max(a * n for n in b), 8),
        (lambda acc, rows: f"{acc}: {len(rows)}", "2: 2"),
        (lambda a, b: (a, b[:1]), (2, [3])),
        (lambda a, b: a + functools.reduce(lambda x, y: x * y, b), 14),
    ],
)
def test_valid_reducer_with_operand_names_is_accepted(read, function, result):
    assert read(PAIRS).reduce_by_key(function).collect() == [(2, result)]


def test_numpy_ufunc_is_rejected_as_reducer(read):
    with pytest.raises(FunctionError, match=FOLD):
        read(PAIRS).reduce_by_key(pytest.importorskip("numpy").add)


def test_join_without_key_suggests_code_that_gives_rdd_pairs(read):
    other = read([(2, 5)])
    with pytest.raises(ConfigError) as caught:
        read(PAIRS).join(other)
    code = str(caught.value).partition("as in Spark, write ")[2]
    joined = eval(f"pairs.{code}", {"pairs": read(PAIRS), "other": other})
    assert sorted(joined) == [(2, (3, 5)), (2, (4, 5))]


@pytest.mark.parametrize("key", ["a", ""])  # "a" raises TypeError, "" raises IndexError
def test_fold_style_reducer_fails_with_hint(read, key):
    pairs = read([(key, (5, 1)), (key, (7, 1))])
    with pytest.raises(FunctionError, match=FOLD):
        pairs.reduce_by_key(lambda a, b: (a[0] + b[0], a[1] + b[1])).collect()


@pytest.mark.parametrize("function", [math.gcd, set.union, lambda price, tax: price + tax])
def test_unrecognized_fold_style_reducer_fails_with_hint(read, function):
    with pytest.raises(ReduceError, match=FOLD):
        read(PAIRS).reduce_by_key(function).collect()


def test_unrelated_errors_do_not_get_fold_style_reducer_hint(read):
    def divide(a, b):
        return a / b

    for run in (
        read(PAIRS).reduce_by_key(lambda key, values: divide(key, 0)).collect,
        lambda: read([1, 0]).reduce(divide),
    ):
        with pytest.raises(ZeroDivisionError) as caught:
            run()
        assert "functools" not in str(caught.value)


def test_pipeline_is_not_mistaken_for_mapping_or_sequence(read):
    """``Pipeline`` must not define ``keys`` or ``__getitem__``, even to raise a helpful error."""
    assert dict(read(PAIRS)) == {2: 4}
    assert pytest.importorskip("pyarrow").array(read([1, 2])).to_pylist() == [1, 2]


@pytest.mark.parametrize(
    ("address", "text"),
    [(4, r'ServerInterface\("embedded", slots=4\)'), (object(), "^an object is not a cluster")],
)
def test_invalid_cluster_address_argument_raises_with_hint(address, text):
    with pytest.raises(ConfigError, match=text):
        ServerInterface(address)


def test_join_with_dataframe_raises_with_hint_to_use_read(read):
    frame = pytest.importorskip("pandas").DataFrame({"id": [1, 2]})
    with pytest.raises(ConfigError, match=r"not a DataFrame; make one with server\.read"):
        read([{"id": 1}]).join(frame, on="id")


def test_skip_hint_is_shown_only_if_skipping_is_disabled(read, tmp_path):
    path = tmp_path / "rows.csv"
    path.write_text("a,b\n1,2\n1,2,3\n4,5\n")
    with pytest.raises(InputError, match="skip:10"):
        read(Csv(path)).collect()
    with pytest.warns(MapReduceWarning, match="needs quotes") as caught:
        read(Csv(path), options=Options(on_bad_record="skip:10")).collect()
    assert "skip:10" not in str(caught[0].message)


def test_bad_records_file_can_be_in_folder_that_does_not_exist_yet(letters, tmp_path):
    for path in (letters, tmp_path / "new" / "folder" / "bad.jsonl"):
        check_bad_records_file(str(path))
    for path in (tmp_path, letters / "bad.jsonl"):
        with pytest.raises(OutputError, match="cannot be written"):
            check_bad_records_file(str(path))


def test_the_title_of_a_pipeline_names_its_input_once(server, letters):
    job = server.read(letters).map(len).start()
    (title,) = (info.title for info in server.jobs() if info.id == job.id)
    job.result()
    assert title.startswith("map(len)")
    assert title.count("letters.txt") == 1


class Model:
    def __call__(self, batch):
        return batch


class Reversed(Model):
    def __init__(self, batch):
        self.batch = batch

    def __iter__(self):
        return reversed(self.batch)


def test_model_class_as_batch_function_raises_with_per_worker_hint(read):
    with pytest.raises(FunctionError, match=r"per_worker\(lambda: Model\(\)\)"):
        read(PAIRS).map_batches(Model)
    for function in (Reversed, list, Model()):
        assert sorted(read(PAIRS).map_batches(function)) == PAIRS


@pytest.fixture
def sales(tmp_path):
    path = tmp_path / "sales.csv"
    path.write_text("city,amount\nRome,5\nOslo,7\n")
    return path


@pytest.mark.parametrize(
    "action",
    [
        lambda lines, folder: lines.save(folder, "parquet"),
        lambda lines, folder: lines.save(folder),
        lambda lines, _: lines.to_pandas(),
        lambda lines, _: lines.persist().limit(2).to_arrow(),
    ],
)
def test_treating_csv_lines_as_table_is_rejected(read, sales, tmp_path, action):
    pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    with pytest.raises(ConfigError, match=r"as lines.* write read\(Csv\("):
        action(read(sales), tmp_path / "out")


def test_jsonl_file_read_as_lines_suggests_json_lines_reader(read, tmp_path):
    path = tmp_path / "rows.jsonl"
    path.write_text('{"a": 1}\n')
    with pytest.raises(ConfigError, match=r"write read\(JsonLines\("):
        read(path).save(tmp_path / "out")


@pytest.mark.long
@pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")
def test_saving_rows_or_explicit_lines_does_not_warn(read, sales, letters, tmp_path):
    pipelines = [Csv(sales), Files(sales), letters, read(sales).map(len), read(sales).sort("city")]
    for number, data in enumerate(pipelines):
        read(data).save(tmp_path / str(number))
    read(sales).save(tmp_path / "lines", "lines.gz")


@pytest.mark.parametrize("second", ["amount", "asc"])
def test_passing_string_as_reverse_is_rejected(read, second):
    with pytest.raises(ConfigError, match=rf"sort\(\['city', '{second}'\]\).*reverse=False"):
        read([{"city": "Oslo"}, {"city": "Rome"}]).sort("city", second)


@pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")
@pytest.mark.parametrize("reverse", [True, 1, [True], "desc", "DESC"])
def test_sort_with_a_descending_direction_does_not_warn(read, reverse):
    assert read([(1,), (2,)]).sort(0, reverse).collect() == [(2,), (1,)]


def test_assign_with_unknown_column_suggests_syntax_for_constants(read):
    with pytest.raises(KeyError, match="constant, write lambda row: 'web'"):
        read([{"id": 1}]).assign(source="web").collect()


@pytest.mark.parametrize("kind", [Csv, Excel, Files])
def test_passing_list_of_paths_suggests_unpacking_it(kind):
    with pytest.raises(InputTypeError, match=rf"pass {kind.__name__}\(\*paths\)"):
        kind(["a", "b"])


@pytest.mark.parametrize(("kind", "header"), [(Csv, None), (Csv, 0), (Excel, 0)])
def test_pandas_style_header_argument_is_rejected_with_valid_forms(kind, header):
    with pytest.raises(ConfigError, match=f"header must be .*a list of .*got {header}"):
        kind("a", header=header)
