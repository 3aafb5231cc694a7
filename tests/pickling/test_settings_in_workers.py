"""Process-wide settings are captured, applied in a worker, and included in cache keys."""

import csv
import decimal
import locale
import pickle
import random
import sys
import warnings
from types import SimpleNamespace

import numpy
import numpy.random
import pandas
import pytest

from map_reduce.errors import MapReduceWarning
from map_reduce.fingerprints.process import digest_settings
from map_reduce.pickling import process_settings
from map_reduce.pickling.process_settings import apply_remaining_settings, capture_settings


@pytest.fixture
def only(monkeypatch):
    """Restrict the library to one setting, so that the test's process keeps the others."""

    def select(name):
        monkeypatch.setattr(process_settings, "_SETTINGS", {name: process_settings._SETTINGS[name]})
        monkeypatch.setattr(process_settings, "_is_logging_configured", bool)

    return select


def check_setting(read, write, value, part):
    """Check that a setting's value is restored, and that it changes only ``part`` of a key."""
    original = read()
    before = digest_settings()
    try:
        write(value)
        settings = pickle.loads(pickle.dumps(capture_settings()))
        assert {name for name, _ in digest_settings().items() - before.items()} == {part}
        write(original)
        apply_remaining_settings(settings)
        assert repr(read()) == repr(value)
    finally:
        write(original)


CONTEXT = decimal.Context(5, decimal.ROUND_UP, -7, 8, 0, 1, [], [decimal.Inexact])
SETTINGS = [
    ("csv", csv.field_size_limit, csv.field_size_limit, 77, "the field size limit of csv"),
    ("digits", sys.get_int_max_str_digits, sys.set_int_max_str_digits, 0, "the limit of digits"),
    ("decimal", decimal.getcontext, decimal.setcontext, CONTEXT, "the decimal context"),
    (
        "numpy",
        lambda: numpy.geterr()["over"],
        lambda mode: numpy.seterr(over=mode),
        "raise",
        "an option of numpy",
    ),
    (
        "numpy",
        lambda: numpy.get_printoptions()["precision"],
        numpy.set_printoptions,
        0,
        "an option of numpy",
    ),
]


@pytest.mark.parametrize("case", SETTINGS, ids=[case[0] for case in SETTINGS])
def test_setting_is_restored_and_part_of_cache_key(only, case):
    only(case[0])
    check_setting(*case[1:])


@pytest.mark.parametrize(("name", "value"), [("max_rows", None), ("float_format", str)])
def test_pandas_option_is_restored(only, name, value):
    only("pandas")
    name = f"display.{name}"
    assert name not in capture_settings().get("pandas", {})
    check_setting(
        lambda: pandas.get_option(name),
        lambda new: pandas.set_option(name, new),
        value,
        "an option of pandas",
    )


def test_default_decimal_context_is_restored_separately(only, monkeypatch):
    only("decimal")
    monkeypatch.setattr(decimal, "DefaultContext", CONTEXT.copy())
    with decimal.localcontext(decimal.Context()):
        settings = capture_settings()
        apply_remaining_settings({"logging": {}})
        assert "decimal" not in capture_settings()
        apply_remaining_settings(settings)
        assert (repr(decimal.DefaultContext), decimal.getcontext().prec) == (repr(CONTEXT), 28)


def test_default_of_script_overrides_option_set_by_import(only):
    only("numpy")
    with numpy.printoptions(precision=2), numpy.errstate(over="raise"):
        apply_remaining_settings({"logging": {}})
        assert "numpy" not in capture_settings()


def test_csv_dialect_keeps_all_options(only):
    only("dialects")
    options = {"delimiter": ";", "doublequote": False, "escapechar": "^", "lineterminator": "|"}
    options |= {"quotechar": "'", "quoting": 1, "skipinitialspace": True, "strict": True}
    csv.register_dialect("unusual", **options)
    settings, parts = capture_settings(), digest_settings()
    csv.unregister_dialect("unusual")
    apply_remaining_settings(settings)
    dialect = csv.get_dialect("unusual")
    csv.unregister_dialect("unusual")
    assert {name: getattr(dialect, name) for name in options} == options
    assert "excel" not in settings["dialects"]
    assert parts != digest_settings()


def test_recursion_limit_has_room_for_frames_of_library(only, monkeypatch):
    only("recursion")
    limits = []
    monkeypatch.setattr(sys, "setrecursionlimit", limits.append)
    for limit in (sys.getrecursionlimit(), 4321):
        apply_remaining_settings({"recursion": limit, "logging": {}})
    assert limits == [4421]


def test_locale_is_restored_or_reported_as_missing(only, monkeypatch):
    def setlocale(category, name=None):
        if name == "missing":
            raise locale.Error
        if name is not None:
            history.append(name)
        return history[-1]

    history = ["LC_CTYPE=C.UTF-8;LC_TIME=C"]
    only("locale")
    monkeypatch.setattr(locale, "setlocale", setlocale)
    assert "locale" not in capture_settings()
    check_setting(lambda: history[-1], history.append, "LC_NUMERIC=de;LC_TIME=C", "the locale")
    history.append("de")
    # The guards are permanent, so record the functions that they replace.
    for module in (locale, sys.modules["_locale"], sys.modules["time"]):
        for name in vars(module).keys() & {"strcoll", "strxfrm", "localeconv", "strftime"}:
            monkeypatch.setattr(module, name, getattr(module, name))
    with pytest.warns(MapReduceWarning, match="the script's locale, missing"):
        apply_remaining_settings({"locale": "missing", "logging": {}})
    apply_remaining_settings({"logging": {}})
    assert history[-1] == "C"


def test_matplotlib_options_are_applied_on_import(only, sandbox, monkeypatch):
    source = """
    class Colormaps(dict):
        get_cmap = dict.get
        def register(self, colormap): self[colormap.name] = colormap
    colormaps = Colormaps()
    rcParamsDefault = {'backend': 'agg', 'size': 1, 'same': 1, 'image.cmap': 'gray'}
    rcParams = dict(rcParamsDefault)
    """
    only("matplotlib")
    monkeypatch.delitem(sys.modules, "matplotlib", raising=False)
    script = sandbox.load("matplotlib", source, installed=True)
    script.colormaps.register(SimpleNamespace(name="own"))
    script.rcParams.update({"backend": "tk", "size": [2], "image.cmap": "own"})
    settings = capture_settings()
    assert settings["matplotlib"].keys() == {"size", "image.cmap"}
    assert "an option of matplotlib" in digest_settings()
    sandbox.restart()
    apply_remaining_settings(settings)
    worker = __import__("matplotlib")
    assert worker.rcParams == script.rcParams | {"backend": "agg"}
    assert worker.colormaps == script.colormaps


def test_warning_filters_keep_their_order_and_only_errors_are_in_cache_key(only):
    only("warnings")
    with warnings.catch_warnings():
        warnings.resetwarnings()
        warnings.filterwarnings("ignore", "a.*", UserWarning, lineno=3)
        warnings.filterwarnings("once", module="b")
        assert "a filter of warnings" not in digest_settings()
        warnings.simplefilter("error", MapReduceWarning, 4)
        assert "a filter of warnings" in digest_settings()
        expected = [*warnings.filters]
        for module in ("not_imported", __name__):
            warnings.simplefilter(
                "error", type("Own", (Warning,), {"__module__": module}), append=True
            )
        settings = capture_settings()
        warnings.simplefilter("always")
        apply_remaining_settings(settings)
        assert warnings.filters == expected


def test_missing_import_paths_are_searched_last(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["job.py", 1])
    settings = capture_settings() | {"path": ["script", "both"]}
    monkeypatch.setattr(sys, "argv", arguments := ["worker"])
    monkeypatch.setattr(sys, "path", ["both", "node"])
    process_settings.apply_early_settings(settings)
    assert (arguments, sys.path) == (["job.py", "1"], ["both", "node", "script"])


@pytest.mark.parametrize("has_run", [False, True])
def test_seeds_set_by_imports_are_discarded(monkeypatch, has_run):
    monkeypatch.setitem(sys.modules, "random", plain := random.Random(1))
    monkeypatch.setitem(sys.modules, "numpy.random", legacy := numpy.random.RandomState(1))
    with process_settings.preserve_randomness(has_run_user_code=has_run):
        plain.seed(2)
        legacy.seed(2)
    monkeypatch.undo()
    assert plain.random() == random.Random(1).random()
    drawn = legacy.rand()
    assert [drawn == numpy.random.RandomState(seed).rand() for seed in (1, 2)] == [has_run, False]


def test_random_is_reseeded_if_a_module_imports_it_first(monkeypatch):
    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "random")
        with process_settings.preserve_randomness(has_run_user_code=True):
            sys.modules["random"] = generator = random.Random(1)
    assert generator.random() != random.Random(1).random()
