"""A worker loads its job's functions, and repeats the script's imports."""

import io
import pickle
import warnings
import zlib
from types import SimpleNamespace

import pytest
from assembled import assemble
from worker_fakes import (
    SECRET,
    Unloadable,
    as_list,
    assert_fields,
    catch,
    fail,
    fresh_process,  # noqa: F401
    make_order,
)

from map_reduce import reducers
from map_reduce.errors import FunctionError
from map_reduce.execution.user_code import functions, script_imports
from map_reduce.execution.user_code.functions import (
    has_optional_combiner,
    load_functions,
    open_functions,
    start_job,
    sums_values,
)
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.work import CheckWork, Functions, TaskRules
from map_reduce.pickling import PROCESS, buffers, process_settings
from map_reduce.shipping.functions import pickle_by_value
from map_reduce.util import environment


class FailsToLoad:
    def __init__(self, error):
        self.error = error

    def __reduce__(self):
        return fail, (self.error,)


@pytest.fixture
def imported(monkeypatch):
    """Record the imports of a fake interpreter, in which only the package "early" is loaded."""
    events = []
    modules = {"early": None, "brokenish": None}

    def import_module(name):
        events.append(name)
        warnings.warn("shown by the script", stacklevel=1)
        if name == "broken":
            modules["broken.leftover"] = None
            raise SystemExit
        modules[name] = None

    monkeypatch.setattr(script_imports, "_pending", [])
    monkeypatch.setattr(script_imports, "sys", SimpleNamespace(modules=modules))
    monkeypatch.setattr(script_imports, "importlib", SimpleNamespace(import_module=import_module))
    monkeypatch.setattr(process_settings, "set_warnings", lambda _: events.append("filters"))
    PROCESS.restart_timeout = events.append
    return events


@pytest.mark.parametrize("source", ["order", "file", "mapped file"])
def test_job_starts_with_its_secrets_imports_and_buffers(tmp_path, monkeypatch, imported, source):
    def start(value):
        separate = []
        data = pickle.dumps(
            (pickle.PickleBuffer(b"array"), value, None),
            5,
            buffer_callback=separate.append if source == "mapped file" else None,
        )
        path = tmp_path / type(value).__name__
        path.write_bytes(buffers.pack(data, [*map(memoryview, separate)], 0))
        sent = Functions(
            data if source == "order" else b"",
            None,
            b"",
            secrets=(secret,),
            modules=zlib.compress(b"other"),
        )
        order = make_order(CheckWork(), functions=sent, rules=TaskRules(memory_mb_max=77))
        opened = open_functions(LocalInput(None if source == "order" else path))
        assert isinstance(opened, list) == bool(separate)
        return start_job(order, opened)

    monkeypatch.setattr(environment, "_received_secrets", {})
    secret = "KEY", SECRET.encode()
    assert_fields(start(max), map=b"array", reduce=max)
    assert secret in environment.known_secrets()
    assert "other" in imported
    with pytest.raises(FunctionError, match=r"do not fit in memory: .* 77 MiB"):
        start(FailsToLoad(MemoryError()))


@pytest.mark.parametrize("wrap", [bytes, io.BytesIO])
def test_unloadable_variable_of_a_small_pickle_is_named(monkeypatch, wrap):
    def load(model):
        return catch(load_functions, wrap(pickle_by_value((lambda: model, max, None))))

    error = load(Unloadable())
    assert str(error).endswith("variable 'model': create it inside the function instead")
    assert isinstance(error.__cause__, ValueError)
    for kind in (ImportError, AttributeError):
        assert str(load(FailsToLoad(kind()))).endswith("variable 'model'")
    monkeypatch.setattr(functions, "DIAGNOSED_PICKLE_BYTES_MAX", 10)
    assert "variable" not in str(load(Unloadable()))


def test_loading_checks_the_number_of_fields_and_starts_watching_generators():
    fields = max, min, None, True, False, "", {0: int}
    for invalid in ([*fields], fields[:2], (*fields, 0)):
        with pytest.raises(FunctionError, match="are not"):
            load_functions(pickle.dumps(invalid))
    PROCESS.generator_flags = ["variable"]
    assert_fields(load_functions(pickle.dumps(fields)), sorts=True, converters={0: int})
    assert PROCESS.rng_checks


def test_builtin_reducers_add_their_combiners():
    for reduce, combine, options, expected, sums, is_optional in [
        (as_list, None, {}, None, False, False),
        (reducers.count, None, {}, reducers.sum.combine, True, True),
        (reducers.count, as_list, {}, as_list, False, False),
        (reducers.sum, None, {"save_as": "jsonl"}, reducers.sum.combine, True, True),
        (reducers.sum, as_list, {}, as_list, False, False),
        (reducers.last, reducers.last, {}, reducers.last.combine, False, True),
        (reducers.max, reducers.max, {"sort_values": True}, None, False, False),
        (as_list, as_list, {"sort_values": True}, as_list, False, False),
        (reducers.collect, None, {}, None, False, False),
    ]:
        loaded = assemble(max, reduce, combine, True, **options)
        assert_fields(
            loaded, combine=expected, sorts=True, combiner_depends_on_boundaries=combine is as_list
        )
        assert (sums_values(loaded), has_optional_combiner(loaded)) == (sums, is_optional)


@pytest.mark.parametrize("has_initializer", [False, True])
def test_scripts_imports_are_repeated_as_late_as_possible(imported, recwarn, has_initializer):
    PROCESS.defers_imports = has_initializer
    PROCESS.warning_filters = (("error",),)
    script_imports.add_pending(b"")
    script_imports.add_pending(
        zlib.compress(b"early early.a.b early.a used.a late.a broken broken.a late")
    )
    modules = script_imports.sys.modules
    with script_imports.function_loading_scope():
        assert imported == [script_imports.IMPORT_S_MAX, "early.a", "early.a.b", "filters"]
        imported.clear()
        modules["used"] = None
    PROCESS.holds_values = True
    script_imports.import_deferred()
    with script_imports.function_loading_scope():
        script_imports.import_deferred()
    if has_initializer:
        assert imported == [
            "used.a",
            "filters",
            0,
            script_imports.IMPORT_S_MAX,
            "broken",
            "late",
            "late.a",
            0,
        ]
    else:
        assert imported == ["broken", "late", "used.a", "late.a", "filters", 0]
    assert [name for name in modules if "broken" in name] == ["brokenish"]
    assert not recwarn
