"""A step that a loop adds does not run with a later round's value of a variable."""

import gc
import weakref
from functools import partial
from textwrap import dedent
from types import SimpleNamespace

import pytest

from map_reduce import Csv, Options, Source, reducers
from map_reduce.client.pipeline import changed_variables
from map_reduce.errors import FunctionError


@pytest.fixture(params=["globals", "closures"])
def run(request, server, tmp_path):
    """Run a program as a script or as the body of a function, and return its ``result``."""
    (path := tmp_path / "rows.csv").write_text("a\n1\n")

    def run(program):
        names = {"server": server, "path": path, "numbers": server.read(range(10))}
        names["rows"] = server.read([{"a": 1, "b": 2}])
        names |= {one.__name__: one for one in (partial, Csv, Options, Source, SimpleNamespace)}
        names |= {"reducers": reducers, "__name__": "script"}
        program = dedent(program)
        if request.param == "closures":
            body = "".join(f"    {line}\n" for line in program.splitlines())
            program = f"def main(numbers, rows):\n{body}    return result\n"
            program += "result = main(numbers, rows)"
        exec(program, names)
        return names["result"]

    return run


@pytest.mark.parametrize(
    "step",
    [
        "numbers.filter(lambda n: n % k)",
        "numbers.map(lambda n: n % k, retry=1)",
        "numbers.map(partial(lambda f, n: f(n), lambda n: n % k))",
        "numbers.sort(key=lambda n: n % k)",
        "numbers.join(numbers, on=lambda n: n % k)",
        "numbers.map(lambda n: n % k).persist()",
        "numbers.map(lambda n: n % k).limit(3)",
        "rows.assign(c=lambda row: k)",
        "rows.with_column('c', lambda a: k, 'a')",
        "rows.aggregate(c=(lambda row: k, reducers.sum))",
        "rows.map_groups('a', lambda group: [k])",
        "server.read(Source([0], lambda part: [k]))",
        "server.read(Csv(path, types={'a': lambda text: k}))",
        "server.map(lambda n: n % k, range(3))",
        "server.map(lambda n: n % k, range(3), options=Options(cache=True))",
    ],
)
def test_steps_that_run_after_their_loop_are_rejected(run, step):
    with pytest.raises(FunctionError, match=r"a loop added .* at <string>:\d.*lambda item, k=k:"):
        run(f"result = [[*each] for each in [{step} for k in (2, 3)]]")


WRONG = {
    "an action in each round": """
        for k in (2, 3):
            numbers = numbers.filter(lambda n: n % k)
            result = numbers.count()
    """,
    "helpers": """
        def keeps(n): return n % k
        def add(items): return items.filter(lambda n: keeps(n))
        for k in (2, 3):
            numbers = add(numbers)
    """,
    "a method": """
        class Check:
            def keeps(self, n): return n % k
        for k in (2, 3):
            numbers = numbers.filter(Check().keeps)
    """,
    "only the first round adds a step": """
        for j in (2, 3):
            k = j
            if j == 2:
                numbers = numbers.filter(lambda n: n % k)
    """,
    "two loops": """
        for k in [2]:
            numbers = numbers.filter(lambda n: n % k)
        for k in [3]:
            numbers = numbers.map(lambda n: n * k)
    """,
    "while": """
        k = 2
        while k < 4:
            numbers = numbers.filter(lambda n: n % k)
            k += 1
    """,
    "a generator of functions": """
        def checks():
            for k in (2, 3):
                yield lambda n: n % k
        for check in checks():
            numbers = numbers.filter(check)
    """,
    "a function for each round": """
        for j in (2, 3):
            def k(n, j=j): return n % j
            numbers = numbers.filter(lambda n: k(n))
    """,
    "temporary objects": """
        for k in ([n] for n in range(2, 5)):
            numbers = numbers.filter(lambda n: n % k[0])
    """,
    "an attribute": """
        settings = SimpleNamespace()
        for settings.k in (2, 3):
            numbers = numbers.filter(lambda n: n % settings.k)
    """,
    "an entry": """
        settings = {}
        for settings['k'] in (2, 3):
            numbers = numbers.filter(lambda n: n % settings['k'])
    """,
}


@pytest.mark.parametrize("program", WRONG.values(), ids=list(WRONG))
def test_loop_with_unbound_variable_is_rejected(run, program):
    with pytest.raises(FunctionError, match=r"k('])?` has changed since that round"):
        run(dedent(program) + "result = numbers.count()")


CORRECT = {
    "bound": """
        for k in (2, 3):
            numbers = numbers.filter(lambda n, k=k: n % k)
        result = numbers.collect() == [1, 5, 7]
    """,
    "an argument of a helper": """
        def add(items, k): return items.filter(lambda n: n % k)
        for k in (2, 3):
            numbers = add(numbers, k)
        result = numbers.collect() == [1, 5, 7]
    """,
    "an action in each round": """
        result = [numbers.filter(lambda n: n > k).count() for k in (2, 5)] == [7, 4]
        result &= [[*server.map(lambda n: n * k, [1])] for k in (2, 5)] == [[2], [5]]
    """,
    "persisted rounds": """
        for k in range(3):
            numbers = numbers.map(lambda n: n + k).persist()
            numbers.count()
        result = numbers.take(1) == [3]
    """,
    "a sweep in each round": """
        counts = []
        for j in (1, 2):
            k = 0
            large = numbers.filter(lambda n: n > j * k)
            for k in (2, 3):
                counts.append(large.count())
        result = counts == [7, 6, 5, 3]
    """,
    "assigned after the step": """
        firsts = []
        for j in (1, 2):
            shifted = numbers.map(lambda n: n - k)
            k = j
            firsts += shifted.take(1)
        result = firsts == [-1, -2]
    """,
    "assigned after the loop": """
        k = None
        for j in (1, 2):
            numbers = numbers.map(lambda n, j=j: n + j * k)
        k = 10
        result = numbers.take(1) == [30]
    """,
    "equal values in each round": """
        tables = {}
        for j in (1, 2):
            tables[j] = j
            def get(j): return tables[j]
            class Scale: factor = 10
            extra = {'a': [100.0]}
            numbers = numbers.map(lambda n, j=j: n + get(j) * Scale.factor + extra['a'][0])
        result = numbers.take(1) == [230]
    """,
    "built twice without a loop": """
        def build(): return numbers.filter(lambda n: n > k)
        k = 1
        first = build()
        k = 7
        result = first.concat(build()).count() == 4
    """,
    "a lazy model": """
        holder = SimpleNamespace(model=None)
        def add(n):
            if holder.model is None:
                holder.model = 1
            return n + holder.model
        for _ in range(2):
            numbers = numbers.map(add)
            result = numbers.count() == 10
    """,
}


@pytest.mark.parametrize("program", CORRECT.values(), ids=list(CORRECT))
def test_correct_loop_runs(run, program):
    assert run(program) is True


def test_notebook_cell_can_run_again_with_another_value(read):
    notebook = {"numbers": read(range(9))}
    for limit in (2, 5):
        exec(f"limit = {limit}", notebook)
        exec("large = numbers.filter(lambda n: n > limit)", notebook)
        notebook.setdefault("first", notebook["large"])
    assert notebook["first"].count() == 3


def test_no_earlier_job_runs_before_the_error(read, tmp_path):
    numbers = read([1]).map(lambda n: (tmp_path / "ran").touch()).persist()
    for k in (2, 3):
        numbers = numbers.map(lambda n: k)  # noqa: B023
    with pytest.raises(FunctionError):
        numbers.count()
    assert not (tmp_path / "ran").exists()


def test_steps_keep_no_values_of_earlier_rounds_and_leave_no_state(read):
    class Weights:
        pass

    gc.collect()
    entries = len(changed_variables._latest_values)
    numbers, references = read([1]), []
    for _ in range(3):
        weights = Weights()
        references.append(weakref.ref(weights))
        numbers = numbers.map(lambda n: weights)  # noqa: B023
    assert [reference() for reference in references] == [None, None, weights]
    del numbers
    gc.collect()
    assert len(changed_variables._latest_values) <= entries
