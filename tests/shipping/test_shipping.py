"""Unpicklable functions and items get clear errors, and pickling has no side effects."""

import contextvars
import functools
import multiprocessing
import pickle
import pickletools
import queue
import re
import select
import socket
import sqlite3
import sys
import textwrap
import threading
import types
import warnings
import weakref
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass, field

import cloudpickle
import pytest
from cloudpickle.cloudpickle import list_registry_pickle_by_value

from map_reduce import pickling
from map_reduce.errors import FunctionError, InputTypeError, MapReduceWarning
from map_reduce.job import Job
from map_reduce.pickling import arrival
from map_reduce.pickling.pickler import ValuePickler, dump_bytes
from map_reduce.shipping import functions as shipping
from map_reduce.shipping.functions import pickle_functions
from map_reduce.shipping.installed_imports import digest_of_imports, find_job_packages
from map_reduce.shipping.items import pickle_items, unpickle
from map_reduce.util.user_warnings import logged_warnings

connection = sqlite3.connect(":memory:")
connection.close()
much = bytes(1 << 20)
deep: list = []
for _ in range(100_000):
    deep = [deep]


def fine(key, value):
    return [(key, value)]


def uses_global(key, value):
    return connection.execute(value)


get_ipython = select.poll()


def uses_a_command(key, value):
    return get_ipython().getoutput("ls")


def uses_much(key, value):
    return much


def uses_it_by_another(key, value):
    return uses_global(key, value)


def uses_it_in_a_comprehension(key, value):
    return [connection.execute(v) for v in value]


def uses_deep(key, value):
    return deep


def around(held):
    def inner(key, value):
        return held.poll(0)

    return inner


class Counter:
    def __init__(self):
        self.state = {"seen": [1, select.poll()]}

    def map(self, key, value):
        return self.state

    def __call__(self, key, value):
        return []


class Slotted:
    __slots__ = ("held", "unset")

    def __init__(self):
        self.held = select.poll()

    def __call__(self, key, value):
        return []


class Refuses:
    def __reduce__(self):
        raise ZeroDivisionError("not today")

    def __call__(self, key, value):
        return []


class WithHeld:
    held = select.poll()


def makes_with_held(key, value):
    return WithHeld()


def with_default(key, value, held=select.poll()):  # noqa: B008
    return []


def with_keyword_default(key, value, *, held=select.poll()):  # noqa: B008
    return []


def decorated(key, value):
    return []


decorated.held = select.poll()
cached = functools.lru_cache(around(select.poll()))
own_module = types.ModuleType("own_module")
own_module.held = select.poll()


def uses_a_module(key, value):
    return own_module.held


HELD = "(select.poll), which cannot be pickled. Create it inside the function instead."
UNPICKLABLE = {
    "global": (
        uses_global,
        "it uses the global 'connection' (sqlite3.Connection), which cannot be pickled. "
        "Open it inside the function instead.",
    ),
    "notebook": (uses_a_command, "cannot be pickled. !commands and %magics work only in the"),
    "global of another": (
        uses_it_by_another,
        "it uses the global 'uses_global' (a function), which uses the global 'connection' "
        "(sqlite3.Connection), which cannot be pickled. Open it inside the function instead.",
    ),
    "global in inner code": (uses_it_in_a_comprehension, "it uses the global 'connection'"),
    "cell": (
        around(select.poll()),
        "it uses the variable 'held' of the function around it " + HELD,
    ),
    "default": (with_default, "it has the default held= " + HELD),
    "keyword default": (with_keyword_default, "it has the default held= " + HELD),
    "attribute of a function": (decorated, "it has the attribute 'held' " + HELD),
    "bound self": (
        Counter().map,
        "it is a method of an object (test_shipping.Counter), which has the attribute 'state' "
        "(dict), which has an entry for 'seen' (list), which has the element 1 " + HELD,
    ),
    "callable object": (
        Counter(),
        "it has the attribute 'state' (dict), which has an entry for 'seen'",
    ),
    "slot": (Slotted(), "it has the attribute 'held' " + HELD),
    "partial": (
        functools.partial(fine, connection),
        "it has the argument 0 (sqlite3.Connection), which cannot be pickled",
    ),
    "partial's keyword": (functools.partial(fine, value=around(select.poll())), "'value'"),
    "class": (
        makes_with_held,
        "it uses the global 'WithHeld' (a class), which has the attribute 'held' " + HELD,
    ),
    "cached": (cached, "it wraps the function (a function), which uses the variable 'held'"),
    "own __reduce__": (
        Refuses(),
        "it is a test_shipping.Refuses, which cannot be pickled (not today).",
    ),
    "generator": (
        functools.partial(fine, (n for n in "ab")),
        "(generator), which cannot be pickled. Convert it to a list first.",
    ),
    "socket": (
        functools.partial(fine, socket.socket),
        # The socket class can be pickled, unlike its instances.
        None,
    ),
    "module": (
        uses_a_module,
        "it uses the global 'own_module' (a module), which has the global 'held' (select.poll), "
        "which cannot be pickled. Import the names that you use, not the whole module",
    ),
    "depth": (
        uses_deep,
        "it uses the global 'deep' (list), which is nested too deeply to be pickled. "
        "Use a flatter structure.",
    ),
}


@pytest.mark.parametrize("case", UNPICKLABLE)
@pytest.mark.parametrize("role", ["map", "reduce", "combine"])
@pytest.mark.sampled
def test_unpicklable_object_is_named_in_the_error(case, role):
    function, text = UNPICKLABLE[case]
    functions = {"map": fine, "reduce": fine, "combine": fine} | {role: function}
    if text is None:
        pickle_functions(Job(**functions))
        return
    with pytest.raises(FunctionError, match=re.escape(text)) as raised:
        pickle_functions(Job(**functions))
    assert str(raised.value).startswith(f"{role} cannot be sent to workers: it ")
    assert raised.value.__cause__ is not None


def in_a_notebook(monkeypatch, *cells):
    """Run the cells, and return the notebook's variables."""
    main = types.ModuleType("__main__")
    main.In = [*cells]
    monkeypatch.setattr(sys, "ps1", "In: ", raising=False)
    monkeypatch.setitem(sys.modules, "__main__", main)
    for cell in cells:
        exec(cell, vars(main))
    return main


@pytest.mark.long
def test_hint_for_unpicklable_global_is_runnable_code(monkeypatch):
    main = in_a_notebook(
        monkeypatch,
        "import functools, sqlite3\ndef total(key, values): return 1",
        "db = sqlite3.connect(\n  ':memory:', timeout=3)\ndef map(i, x): yield db, x",
    )
    with pytest.raises(FunctionError) as refused:
        pickle_functions(Job(main.map, main.total))
    advice, _, code = str(refused.value).partition("\n\n")
    assert "put this in its place, and write db() in the function:" in advice
    exec(textwrap.dedent(code), vars(main))
    assert main.db() is main.db()
    assert main.db().execute("select 1").fetchone() == (1,)


@pytest.mark.parametrize(
    "uses",
    [
        "def map(i, x): yield broken",
        "def map(i, x): yield text, broken, other",
        "def map(i, x): yield [inner() for inner in (lambda: text, lambda: broken)]",
        "def around(text, broken, other):\n"
        "    return lambda i, x: (text, broken, other)\n"
        "map = around(text, broken, other)",
    ],
)
def test_variable_that_fails_to_unpickle_is_identified(monkeypatch, uses):
    main = in_a_notebook(
        monkeypatch,
        "class Broken:\n    def __reduce__(self): return int, ('other',)",
        "text, broken, other = 'other', Broken(), ['text']\ndef total(key, values): return 1",
        uses,
    )
    assert arrival.find_unloadable_variable(pickle_functions(Job(main.map, main.total))) == "broken"
    main.broken = 3
    assert arrival.find_unloadable_variable(pickle_functions(Job(main.total, main.total))) == ""


def test_import_digest_depends_on_packages_modules_and_environment(monkeypatch):
    pytest.importorskip("numpy")
    before = digest_of_imports()
    assert before == digest_of_imports() != b""
    for change in (
        lambda patch: patch.setenv("THREADS", "1"),
        lambda patch: patch.setitem(sys.modules, "my_own", types.ModuleType("my_own")),
        lambda patch: patch.delitem(sys.modules, "pytest"),
    ):
        with monkeypatch.context() as patch:
            change(patch)
            assert digest_of_imports() != before
    assert digest_of_imports() == before


def test_packages_used_by_job_functions_are_detected(monkeypatch):
    helper = type(sys)("helper")
    helper.np = pytest.importorskip("numpy")
    monkeypatch.setitem(sys.modules, "helper", helper)
    assert find_job_packages(b"numpy.array", {"numpy"}, set()) == {"numpy"}
    assert find_job_packages(b"helper", {"numpy"}, {"helper"}) == {"numpy"}
    assert find_job_packages(b"json", {"numpy"}, set()) == set()
    assert find_job_packages(b"PATH=/envs/numpy/bin", set(), set()) == set()


class Connection(threading.local):
    def __init__(self):
        self.number = 5


class Owner:
    def __init__(self):
        self.child = weakref.proxy(self)


def test_locks_and_thread_locals_are_recreated_when_unpickled():
    """These objects work in forked processes, so users expect them to work in workers too."""
    lock, again, condition = threading.Lock(), threading.RLock(), threading.Condition()
    event = threading.Event()
    waiting: queue.Queue[str] = queue.Queue()
    local = threading.local()
    connection, owner = Connection(), Owner()
    connection.number = 6
    without = contextvars.ContextVar("without")
    unchanged = contextvars.ContextVar("unchanged", default="default")
    changed = contextvars.ContextVar("changed", default="default")

    def uses_them(key, value):
        with lock, again, again, condition:
            condition.notify_all()
        told = [event.is_set(), waiting.get(timeout=5), local.name, connection.number]
        told.append(owner.child.child.__init__.__self__ is owner)
        return [*told, without.get("nothing"), unchanged.get(), changed.get()]

    event.set()
    waiting.put("first")
    local.name = "of the script"
    changed.set("changed")
    with lock, again, condition:
        pickled = pickle_functions(Job(uses_them, fine))
        found = pickle.loads(pickled)[0](1, 2)
    assert found == [True, "first", "of the script", 6, True, "nothing", "default", "changed"]
    assert waiting.get(timeout=5) == "first"


def test_functions_with_wrapt_decorators_are_picklable():
    wrapt = pytest.importorskip("wrapt")

    @wrapt.decorator
    def twice(wrapped, instance, args, kwargs):
        return wrapped(*args, **kwargs) * 2

    @twice
    def decorated(key, value):
        return [(key, value)]

    def decorates(key, value):
        return twice(fine)(key, value)

    for function in (decorated, decorates):
        arrived = pickle.loads(pickle_functions(Job(function, fine)))[0]
        assert arrived(1, 2) == [(1, 2), (1, 2)]


_started = threading.local()


def start_with(*given):
    _started.given = given


def started_with():
    return _started.given


@pytest.fixture
def forks():
    """Use the fork start method. Python 3.14's default leaves a fork server running."""
    multiprocessing.set_start_method("fork", force=True)
    yield
    multiprocessing.set_start_method(None, force=True)


@pytest.mark.parametrize("kind", [ThreadPoolExecutor, ProcessPoolExecutor])
def test_executor_pool_is_recreated_when_unpickled(forks, kind):
    pool = kind(3, initializer=start_with, initargs=(1, 2))

    def uses_it(key, value):
        return pool

    found = pickle.loads(pickle_functions(Job(uses_it, fine)))[0](1, 2)
    assert type(found) is kind
    assert found._max_workers == 3
    with found:
        assert found.submit(started_with).result(timeout=30) == (1, 2)


def test_functions_are_picklable_after_cwd_is_deleted(tmp_path, monkeypatch):
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    monkeypatch.setattr(sys, "path", ["", "relative", *sys.path])
    gone.rmdir()
    assert pickle.loads(pickle_functions(Job(fine, fine)))[0](1, 2) == fine(1, 2)


@dataclass
class Item:
    lock: object = field(default_factory=threading.Lock)


def test_unpicklable_items_are_named_in_the_error():
    with pytest.raises(
        InputTypeError, match=r"^item 12 cannot be sent to workers: it has the attribute"
    ):
        pickle_items([1, 2, Item()], first_index=10)
    with pytest.raises(
        InputTypeError, match=r"^the value of key 'b' cannot be sent to workers: it is a "
    ):
        pickle_items([("a", 1), ("b", threading.Lock())], keyed=True)
    with pytest.raises(
        InputTypeError, match=r"^the key .* cannot be sent to workers: it is a _thread.lock"
    ):
        pickle_items([(threading.Lock(), 1)], keyed=True)
    with pytest.raises(
        InputTypeError, match=r"^item 1 cannot be sent to workers: .* nested too deeply"
    ):
        pickle_items([1, deep])


@pytest.mark.long
def test_too_deep_linked_list_raises_error_naming_its_class():
    class Node:
        def __init__(self, following):
            self.following = following

    first = None
    for _ in range(200_000):
        first = Node(first)
    with pytest.raises(
        InputTypeError, match=r"^item 0 .* it is a [\w.<>]*Node, which is nested too"
    ):
        pickle_items([first])
    # Free the nodes one at a time, to avoid deep recursion during deallocation.
    while first is not None:
        first = first.following


@pytest.mark.long
def test_search_for_unpicklable_object_is_bounded():
    wide = [[n] for n in range(100_000)]
    wide.append(threading.Lock())
    with pytest.raises(InputTypeError, match="item 0 cannot be sent to workers"):
        pickle_items([wide])
    chain: object = threading.Lock()
    for _ in range(200):
        chain = [chain]
    with pytest.raises(InputTypeError, match="item 0 cannot be sent to workers") as raised:
        pickle_items([chain])
    assert len(str(raised.value)) < 2_000


def test_functions_are_pickled_as_map_reduce_combine_tuple():
    functions = pickle.loads(pickle_functions(Job(fine, lambda key, values: sum(values))))
    assert functions[0](1, 2) == [(1, 2)]
    assert functions[1]("k", [1, 2]) == 3
    assert functions[2] is None


def test_plain_items_are_pickled_without_class_references():
    items = [1, "two", (3.0, None), {"four": b"5"}]
    for some in (items, items[:3]):
        data = pickle_items(some)
        assert pickle.loads(data) == some
        named = {code.name for code, _, _ in pickletools.genops(data)}
        assert named.isdisjoint({"GLOBAL", "STACK_GLOBAL", "REDUCE", "BUILD"})


def test_modules_registered_with_cloudpickle_stay_registered():
    module = sys.modules[__name__]
    cloudpickle.register_pickle_by_value(module)
    try:
        pickle_functions(Job(fine, fine))
        assert module.__name__ in list_registry_pickle_by_value()
    finally:
        cloudpickle.unregister_pickle_by_value(module)


class Tagged:
    tag = "mine"

    def method(self):
        return self.tag


Tagged.first = Tagged()


def test_unpickling_results_does_not_modify_local_classes():
    data = dump_bytes([Tagged()], ValuePickler)
    Tagged.tag = "changed since"
    method = Tagged.__dict__["method"]
    try:
        (result,) = unpickle(data)
        assert type(result) is Tagged
        assert Tagged.tag == "changed since"
        assert Tagged.__dict__["method"] is method
    finally:
        Tagged.tag = "mine"


def measures_much(key, value):
    return [(key, len(much))]


def test_oversized_module_data_is_rejected(monkeypatch):
    """Silently omitting the data would make map see the module's import-time values."""
    monkeypatch.setattr(shipping, "FUNCTIONS_BYTES_MAX", 1 << 19)
    with pytest.raises(FunctionError, match="take more than"):
        pickle_functions(Job(measures_much, measures_much))


def test_oversized_monkeypatch_is_omitted_with_warning(monkeypatch):
    monkeypatch.setattr(shipping, "FUNCTIONS_BYTES_MAX", 1 << 19)
    place = ("string", "digits"), much
    monkeypatch.setattr("map_reduce.shipping.monkeypatches.find_script_changes", lambda: [place])
    with pytest.warns(MapReduceWarning, match=r"string\.digits is too large to be sent"):
        pickle_functions(Job(fine, fine))
    warnings.simplefilter("error")  # pytest restores the filters
    with logged_warnings(raises=True), pytest.raises(MapReduceWarning):
        pickle_functions(Job(fine, fine))


def test_unpickling_does_not_register_classes_again(monkeypatch):
    registered = []

    def init_subclass(cls):
        registered.append(cls.__name__)

    base = types.new_class("Base", exec_body=lambda body: body.update(__module__="string"))
    base.__init_subclass__ = classmethod(init_subclass)
    # The ``string`` module stands in for an installed package.
    monkeypatch.setattr("string.Base", base, raising=False)
    mine = type("Mine", (base,), {})
    data = dump_bytes([mine()], ValuePickler)
    (result,) = unpickle(data)
    assert type(result) is mine
    assert registered == ["Mine"]


def test_unpickling_does_not_call_the_metaclass_of_a_package_again(monkeypatch):
    made = []

    class Meta(type):
        def __init__(cls, name, bases, body):
            made.append(name)

    Meta.__module__, Meta.__qualname__ = "string", "Meta"
    # The ``string`` module stands in for an installed package.
    monkeypatch.setattr("string.Meta", Meta, raising=False)
    mine = Meta("Mine", (), {})
    (result,) = unpickle(dump_bytes([mine()], ValuePickler))
    assert type(result) is mine
    assert made == ["Mine"]


def test_unpickling_recreates_classes_missing_in_this_process():
    def make():
        class Local:
            def __eq__(self, other):
                return type(self) is type(other)

        return Local()

    # No reference to the class or its instance is kept.
    data = pickling.dumps(make())
    first = unpickle(data)
    assert first == unpickle(data)
    assert type(first).__name__ == "Local"


class Samples:
    """Pickles its content as a buffer, as NumPy's arrays do."""

    content = bytearray(b"12" * 100_000)

    def __reduce_ex__(self, protocol):
        return bytes, (pickle.PickleBuffer(self.content),)


def test_large_buffers_survive_pickling():
    samples = Samples()
    functions = pickle.loads(pickle_functions(Job(lambda key, value: samples, fine)))
    assert functions[0](1, 2) == Samples.content


def test_functions_exceeding_size_limit_are_rejected(monkeypatch):
    monkeypatch.setattr(shipping, "FUNCTIONS_BYTES_MAX", 1 << 20)
    assert pickle_functions(Job(fine, fine))
    with pytest.raises(FunctionError, match="take more than 1 MiB"):
        pickle_functions(Job(uses_much, fine))


@pytest.mark.skipif(sys.version_info < (3, 15), reason="Python has no lazy imports")
def test_a_lazy_import_that_fails_is_explained():
    script = {}
    exec("lazy import not_installed\ndef f(key, value): return not_installed.pairs", script)
    with pytest.raises(
        FunctionError, match=r"named 'not_installed'.*import it inside the function"
    ):
        pickle_functions(Job(script["f"], fine))
