"""In-process tests of the ``map-reduce`` command: the flags of ``run``, and usage errors."""

import contextlib
import json
import shlex

import pytest

from map_reduce import ServerInterface
from map_reduce.cli import run
from map_reduce.cli.entry_point import main

FILES = {
    "text.txt": "one two two\nthree three three\n",
    "visits.txt": "ann 12\nbob 7\ncid 7\nann 3\ndan 1\n",
    "hours.txt": "ann 12\nbob 7\nann 3\nann 25\n",
    "sales_csv": 'city,amount\n"Rome",2\nRome,3\n',
    "sales_jsonl": '{"city": "Rome", "amount": 5}\n',
    "own_steps.py": """
def visits(at, line):
    return [tuple(line.split())]

def hour(text):
    return int(text)

def amount(at, row):
    return [(row["city"], int(row["amount"]))]
""",
}


@pytest.fixture(scope="module", autouse=True)
def folder(tmp_path_factory):
    """A working directory that contains ``FILES``. All jobs share one embedded node."""
    folder = tmp_path_factory.mktemp("commands")
    for name, text in FILES.items():
        (folder / name).write_text(text)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        # This also restores sys.path afterwards, which the command modifies.
        patch.syspath_prepend(folder)
        with ServerInterface("embedded", slots=1, quiet=True) as server:
            patch.setattr(run, "ServerInterface", lambda *_, **__: contextlib.nullcontext(server))
            yield folder


@pytest.fixture
def call(capsys):
    def output_of(line, statuses=(0,)):
        status = main(shlex.split(line))
        output = capsys.readouterr()
        assert status in statuses, output.err
        return output

    return output_of


@pytest.mark.long
def test_run_sorts_results_by_key(call):
    assert (
        call("run text.txt --map words --reduce count --sort").out == "one\t1\nthree\t3\ntwo\t2\n"
    )


@pytest.mark.long
def test_run_prints_top_results_of_builtin_functions(call, folder):
    top = "run visits.txt --map 'fields(1, number=2)' --reduce sum --top"
    assert call(f"{top} 3").out == "ann\t15\nbob\t7\ncid\t7\n"
    done = call(f"{top} 1 --json --format csv")
    assert done.out == '["ann", 15]\n'
    assert "--format is for files" in done.err
    assert "at least 1" in call(f"{top} 0", [2]).err
    assert "use > FILE" in call(f"{top} 2 --output out", [2]).err
    assert not (folder / "out").exists()


@pytest.mark.long
def test_run_sorts_values(call):
    line = "run hours.txt --map own_steps.py:visits --reduce collect --sort --sort-values"
    assert call(f"{line} own_steps.py:hour").out == "ann\t['3', '12', '25']\nbob\t['7']\n"
    assert call(line).out == "ann\t['12', '25', '3']\nbob\t['7']\n"


@pytest.mark.long
@pytest.mark.parametrize("format", ["csv", "jsonl"])
def test_run_reads_tables(call, format):
    line = f"run sales_{format} --input-format {format} --map own_steps.py:amount --reduce sum"
    assert call(line).out == "Rome\t5\n"


@pytest.mark.long
def test_run_writes_json(call):
    lines = call("run text.txt --map words --reduce sum --json").out.splitlines()
    assert sorted(map(json.loads, lines)) == [["one", 1], ["three", 3], ["two", 2]]


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("run text.txt --map own_steps.py:none --reduce sum", "'none'"),
        ("run text.txt --map gone.py:words --reduce sum", "gone.py"),
        ("run text.txt --map own_steps.py:__doc__ --reduce sum", "function"),
        ("status --address nonsense", "HOST:PORT"),
        ("status", "map-reduce cluster"),
        ("ring", "map-reduce cluster"),
        ("stop", "no cluster"),
    ],
)
def test_user_errors_are_reported_in_one_line(call, line, says):
    [answer] = call(line, [1, 2]).err.splitlines()
    assert answer.startswith("map-reduce: ")
    assert says in answer
