"""When pydantic is selected for preloading, with fake modules that are never imported."""

from types import SimpleNamespace

import pytest

from map_reduce.shipping import pydantic_imports
from map_reduce.shipping.installed_imports import PREPARATION_MODULE, PYDANTIC_PLUGIN_LOADER
from map_reduce.shipping.modules import UsedModules

MODEL = "\nfrom pydantic import BaseModel\nclass Order(BaseModel): pass"
LOADED = {"pydantic", "pydantic.main", PYDANTIC_PLUGIN_LOADER}
ModelType = type("ModelType", (type,), {"__module__": "pydantic.main"})


def select(sources, *, private=True, config=(), loaded=(), **names):
    """Return the selected modules, if the user's modules have these sources."""
    order = ModelType("Order", (), {"model_config": dict(config)})
    modules = {name: SimpleNamespace(__name__=name) for name in LOADED}
    for name in sources:
        modules[name] = SimpleNamespace(__name__=name, __package__="", Order=order)
    modules.update(loaded)
    used = UsedModules()
    vars(used).update(own={*sources}, **names)
    system = SimpleNamespace(modules=modules, stdlib_module_names={"json"})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pydantic_imports, "sys", system)
        patch.setattr(pydantic_imports, "read_own_source", sources.get)
        patch.setattr(pydantic_imports, "is_user_module", lambda module: hasattr(module, "Order"))
        return pydantic_imports.select_pydantic_modules(used, (), private)


def test_pydantic_is_selected_only_if_no_code_before_the_first_model_can_patch():
    for code in [
        "'Text.'\nimport os.path\nlog = logging.getLogger(__name__)\nA: int = b.c[0]",
        "@dataclass\nclass A:\n a: int = field()\n async def f(self): print()",
        "if TYPE_CHECKING:\n import missing",
    ]:
        assert select({"a": code + MODEL + "\nprint()"}) == LOADED, code
    for code in [
        "import unknown.sub",
        "from unknown import name",
        "a = print()",
        "a.b = 1",
        "a[0] = 1",
        "class A:\n a = print()",
        "class A(print()): pass",
        "class A(metaclass=B): pass",
        "@patch\nclass A: pass",
        "class A:\n def __init_subclass__(cls): pass",
        "def f(a=print()): pass",
        "@patch\ndef f(): pass",
        "@field(print())\ndef f(): pass",
        "if a: pass",
        "if TYPE_CHECKING: pass\nelse: import unknown",
        "for a in b: pass",
        "(",
    ]:
        assert not select({"a": code + MODEL}), code


def test_imports_of_user_modules_are_followed_in_order():
    assert select({"a": "import b\nprint()", "b": "import a" + MODEL}) == LOADED
    assert select({"a": "", "b": MODEL}) == LOADED
    assert not select({"a": "import b" + MODEL, "b": "print()"})
    assert not select({"a.b": MODEL, "a": "print()"})
    compiled = SimpleNamespace(__file__="a.pyc", __package__="")
    assert not select({"a": "", "b": MODEL}, loaded={"a": compiled})


def test_earlier_preparation_or_a_replaced_module_prevents_preloading():
    sources = {"a": MODEL}
    assert select(sources, patched={"json"}) == LOADED
    assert select(sources, private=False) == LOADED - {PYDANTIC_PLUGIN_LOADER}
    for settings in [
        {"pickled": {PREPARATION_MODULE}},
        {"installed": {"django"}},
        {"patched": {"builtins"}},
        {"patched": {"a"}},
        {"config": {"defer_build": True}},
        {"loaded": {"typing_extensions": SimpleNamespace(__name__="stub")}},
        {"loaded": {"json": SimpleNamespace(Order=None)}},
    ]:
        assert not select(sources, **settings), settings


def test_model_of_the_script_selects_only_the_modules_that_unpickling_imports():
    assert select({}, pickled=LOADED) == {"pydantic", "pydantic.main"}
    assert not select({}, pickled={"pydantic"})
    assert not select({}, pickled=LOADED, patched={"json"})
    assert not select({}, pickled=LOADED, installed={"unknown"})
    assert not select({"a": "print()"}, pickled=LOADED)
