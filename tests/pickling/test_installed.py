"""The script's patches to an installed package are applied when that package is imported."""

import importlib
import importlib.util
import logging
import sys
import types
import wave

import pytest

from map_reduce.analysis.bytecode import NameUse
from map_reduce.pickling import changes, dumps, import_hooks, log_settings, process_settings
from map_reduce.pickling.changes import encode_change
from map_reduce.shipping import monkeypatches
from map_reduce.shipping.bundle import BundleBuilder
from map_reduce.shipping.monkeypatches import find_script_changes
from map_reduce.shipping.used_names import MISSING, attribute_paths


def test_package_is_patched_after_its_import_completes(tmp_path, monkeypatch):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").write_text("from shop import prices\nTAX = prices.TAX\n")
    (tmp_path / "shop/prices.py").write_text("TAX = 1\n")
    (tmp_path / "shop/stock.py").write_text("COUNT = 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    changes.patch_installed_modules({"shop.prices": {"TAX": 2}, "shop.stock": {"COUNT": 2}})
    assert "shop" not in sys.modules
    prices, stock = (importlib.import_module(f"shop.{name}") for name in ("prices", "stock"))
    try:
        assert (sys.modules["shop"].TAX, prices.TAX, stock.COUNT) == (1, 2, 2)
        assert stock.__loader__.get_source("shop.stock") == "COUNT = 1\n"
    finally:
        for name in ("shop", "shop.prices", "shop.stock"):
            del sys.modules[name]


def test_package_is_patched_on_import_even_after_find_spec(tmp_path, monkeypatch):
    (tmp_path / "depot").mkdir()
    # Without an __init__.py, this is a namespace package.
    (tmp_path / "depot/north.py").write_text("COUNT = 1\n")
    (tmp_path / "rates.py").write_text("TAX = 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    changes.patch_installed_modules({"rates": {"TAX": 2}, "depot.north": {"COUNT": 2}})
    import_hooks.when_imported({"rates": lambda module: setattr(module, "IS_SEEN", True)})
    assert importlib.util.find_spec("rates") is not None
    assert importlib.util.find_spec("rates").loader.get_source("rates") == "TAX = 1\n"
    rates, north = (importlib.import_module(name) for name in ("rates", "depot.north"))
    try:
        assert (rates.TAX, rates.IS_SEEN, north.COUNT) == (2, True, 2)
    finally:
        for name in ("rates", "depot", "depot.north"):
            del sys.modules[name]


def test_package_logger_is_configured_after_package_creates_it(tmp_path, monkeypatch):
    (tmp_path / "stars.py").write_text(
        "import logging\n"
        "assert 'stars' not in logging.root.manager.loggerDict\n"
        "log = logging.getLogger('stars')\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    usual = True, False, [], {}
    loggers = {
        "root": (logging.root.level, *usual, ""),
        "stars": (logging.ERROR, *usual, "stars"),
    }
    log_settings.apply_logging_settings({"disabled": 0, "loggers": loggers})
    try:
        assert importlib.import_module("stars").log.level == logging.ERROR
    finally:
        del sys.modules["stars"]
        logging.root.manager.loggerDict.pop("stars", None)


def test_a_package_that_adds_handlers_to_its_logger_logs_each_line_once(tmp_path, monkeypatch):
    (tmp_path / "loud.py").write_text(
        "import logging\n"
        "log = logging.getLogger('loud')\n"
        "own = logging.StreamHandler()\n"
        "log.addHandler(own)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    told = logging.ERROR, True, False, [("stderr", 0, {}, None, None)], {}, ""
    log_settings.apply_logging_settings({"disabled": 0, "loggers": {"loud": told}})
    try:
        assert len(logging.getLogger("loud").handlers) == 1
        loud = importlib.import_module("loud")
        assert loud.log.handlers == [loud.own]
    finally:
        sys.modules.pop("loud", None)
        logging.root.manager.loggerDict.pop("loud", None)


def test_patch_that_needs_missing_package_is_skipped_with_warning(monkeypatch):
    shop = types.ModuleType("shop")
    monkeypatch.setitem(sys.modules, "shop", shop)
    with pytest.warns(UserWarning, match="shop.pay does not have .* No module named 'only_there'"):
        changes.patch_installed_modules({"shop": {"pay": b"conly_there\npay\n.", "TAX": 2}})
    assert vars(shop)["TAX"] == 2
    assert "pay" not in vars(shop)


def test_patch_detection_does_not_evaluate_lazy_objects(monkeypatch):
    class Lazy:
        @property
        def __class__(self):
            raise AssertionError("it was made")

    monkeypatch.setattr(sys.modules["__main__"], "lazy", Lazy(), raising=False)
    assert isinstance([*find_script_changes()], list)


def test_self_referential_object_is_encoded_once():
    class Client:
        def __init__(self):
            # A frame cannot be pickled.
            self.connection = sys._getframe()
            self.data = "its data"
            self.itself = self

    assert encode_change(Client(), dumps) == {"data": "its data"}


def test_attribute_reads_writes_and_item_changes_are_detected():
    text = "a.b.c += [1]\na.d = a.b.e\ndel a.f\na.g['x'] = 1\na.h[a.i]['x'] += 1\ndel j['x']\n"
    text += "j[k] = a.l[k]\nj[k] = max(a.m[k], len(a.n))"
    found = {
        ".".join(path): use for path, use in attribute_paths(compile(text, "<script>", "exec"))
    }
    assert found == {
        **dict.fromkeys(("a.b.c", "a.d", "a.f"), NameUse.SETS),
        **dict.fromkeys(("a.g", "a.h", "j"), NameUse.CHANGES_ITEM),
        **dict.fromkeys(("a.b.e", "a.i", "a.l", "a.m", "a.n"), NameUse.READS),
    }


def test_attributes_set_by_script_are_detected_with_their_values(monkeypatch):
    class Slots:
        __slots__ = ("level",)

    class Names(dict):
        __getattr__ = dict.__getitem__

    def import_more(name):
        raise ImportError(f"{name} needs another package")

    slots = Slots()
    slots.level = 5
    held = {"EMPTY": b"", "slots": slots, "names": Names(a=6), "__getattr__": import_more}
    for name, value in held.items():
        # The ``wave`` module stands in for an installed package.
        monkeypatch.setattr(wave, name, value, raising=False)
    text = "wave.EMPTY = wave.slots.level = wave.names.a = 0\ndel wave.gone\nfrom wave import More"
    code = compile(text, "<script>", "exec")
    monkeypatch.setattr(sys.modules["__main__"], "wave", wave, raising=False)
    monkeypatch.setattr(monkeypatches, "script_code", lambda main: [code])
    monkeypatch.setattr(monkeypatches, "imported_functions", lambda main: [])
    assert dict(find_script_changes()) == {
        ("wave", "EMPTY"): b"",
        ("wave", "slots", "level"): 5,
        ("wave", "names", "a"): 6,
        ("wave", "gone"): MISSING,
    }


def test_attributes_of_objects_with_slots_are_patched(monkeypatch):
    class Slots:
        __slots__ = ("level",)

    monkeypatch.setattr(wave, "slots", Slots(), raising=False)
    changes.patch_installed_modules({"wave": {"slots": {"level": 5}}})
    assert wave.slots.level == 5


def test_unpicklable_numpy_print_options_are_omitted(monkeypatch):
    options = {"formatter": sys._getframe(), "precision": 3}
    numpy = types.SimpleNamespace(get_printoptions=lambda: options, geterr=dict)
    monkeypatch.setitem(sys.modules, "numpy", numpy)
    assert process_settings.capture_settings()["numpy"] == ({}, {"precision": 3})


def test_log_forwarding_replaces_handlers_added_on_import(tmp_path, monkeypatch):
    (tmp_path / "late.py").write_text(
        "import logging\nlogging.getLogger('late').addHandler(logging.StreamHandler())\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    lines = []
    monkeypatch.setattr(log_settings.PROCESS, "send_log_record", lambda _, line: lines.append(line))
    told = logging.INFO, False, False, [("stderr", 0, {}, "> %(message)s", None)], {}, ""
    log_settings.apply_logging_settings(
        {"disabled": 0, "loggers": {"late": told}, "forwards": True}
    )
    try:
        importlib.import_module("late")
        logging.getLogger("late").info("once")
        assert (lines, len(logging.getLogger("late").handlers)) == (["> once"], 1)
    finally:
        sys.modules.pop("late", None)
        logging.root.manager.loggerDict.pop("late", None)


def test_log_file_handler_in_stored_pickle_is_ignored():
    told = logging.INFO, True, False, [("/var/log/old.log", 0, {}, None, None)], {}, ""
    log_settings.apply_logging_settings({"disabled": 0, "loggers": {"stored": told}})
    logger = logging.root.manager.loggerDict.pop("stored")
    assert (logger.level, logger.handlers) == (logging.INFO, [])


def test_modules_that_define_log_filters_are_shipped(tmp_path, monkeypatch):
    (tmp_path / "redact.py").write_text("import logging\nclass Redact(logging.Filter):\n    pass\n")
    monkeypatch.syspath_prepend(tmp_path)
    logger = logging.getLogger("redacted")
    one = importlib.import_module("redact").Redact()
    logger.addFilter(one)
    try:
        sent = BundleBuilder(1 << 20).build(private=False).sources
        assert "redact" in [module.name for module in sent]
    finally:
        logger.removeFilter(one)
        del sys.modules["redact"]


def test_restoring_package_log_filter_does_not_import_the_package(tmp_path, monkeypatch):
    monkeypatch.setattr(log_settings, "is_user_module", lambda module: False)
    (tmp_path / "chat.py").write_text(
        "import logging\nclass Redact(logging.Filter):\n    pass\n"
        "logging.getLogger('chat.client').addFilter(Redact())\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    importlib.import_module("chat")
    logger = logging.getLogger("chat.client")
    logger.setLevel(logging.DEBUG)
    settings = process_settings.capture_settings()["logging"]
    settings["loggers"] = {"chat.client": settings["loggers"]["chat.client"]}
    del sys.modules["chat"]
    logger.filters.clear()
    logger.setLevel(logging.NOTSET)
    try:
        log_settings.apply_logging_settings(settings)
        assert "chat" not in sys.modules
        chat = importlib.import_module("chat")
        assert (logger.level, [*map(type, logger.filters)]) == (logging.DEBUG, [chat.Redact])
    finally:
        sys.modules.pop("chat", None)
        logger.filters.clear()
        logger.setLevel(logging.NOTSET)


def test_setting_that_needs_missing_package_is_skipped_with_warning():
    filters = {"log filter 0": b"conly_there\npay\n."}
    lonely = {"lonely": (logging.NOTSET, True, False, [], filters, "")}
    told = {**process_settings.capture_settings(), "logging": {"disabled": 0, "loggers": lonely}}
    with pytest.warns(
        UserWarning, match="log filter 0 does not have .* No module named 'only_there'"
    ):
        process_settings.apply_remaining_settings(told)
    assert logging.getLogger("lonely").filters == []


def test_capturing_settings_does_not_call_getters_with_side_effects(monkeypatch):
    asked = []

    def get_level():
        return 3

    def get_password():
        asked.append("at the terminal")

    for function in get_level, get_password:
        setter = types.FunctionType((lambda *_: None).__code__, vars(wave))
        for name, value in (function.__name__, function), (f"s{function.__name__[1:]}", setter):
            monkeypatch.setattr(wave, name, value, raising=False)
    code = compile("wave.set_level(3)\nwave.set_password('secret')", "<script>", "exec")
    monkeypatch.setattr(sys.modules["__main__"], "wave", wave, raising=False)
    monkeypatch.setattr(monkeypatches, "script_code", lambda main: [code])
    monkeypatch.setattr(monkeypatches, "imported_functions", lambda main: [])
    [(place, value)] = find_script_changes()
    assert (place, value.__reduce__()[1][-1]) == (("wave", "set_level"), 3)
    assert not asked
