"""The predicates that decide how an object or module is pickled."""

import datetime
import functools
import itertools
import os
import pickle
import sys
import types
from unittest import mock

from map_reduce.pickling import classes, dumps, introspection, lazy_imports, objects, ownership


def derive(*bases, **members):
    return type("Derived", bases, {"__module__": __name__, **members})


def needs_one(cls, value):
    return object.__new__(cls)


def test_only_classes_that_pickle_cannot_load_get_a_custom_reducer():
    custom = [
        derive(__new__=needs_one),
        derive(__new__=functools.wraps(needs_one)(lambda *_: None)),
        derive(list, __new__=needs_one),
        derive(str, __new__=lambda cls, text, *, tag: None),
        derive(__getattr__=needs_one),
        derive(__slots__=("a",), __setattr__=needs_one),
        derive(Exception, __init__=needs_one),
        derive(Exception, __new__=needs_one),
    ]
    plain = [
        derive(str, __new__=needs_one),
        derive(__new__=lambda cls, a=1, *, b=2: None),
        derive(set, __getattr__=needs_one),
        derive(__slots__=("a",)),
        derive(__setattr__=needs_one),
        derive(Exception),
    ]
    methods = "reduce", "reduce_ex", "getstate", "setstate", "getnewargs", "getnewargs_ex"
    plain += [derive(__new__=needs_one, **{f"__{name}__": len}) for name in methods]
    assert [*filter(objects.needs_custom_reduce, custom + plain)] == custom


def test_class_with_own_state_is_unloadable_only_if_new_gets_no_arguments():
    stateful = derive(__getstate__=len, __setstate__=len)
    unloadable = derive(stateful, __new__=needs_one)
    kinds = [
        stateful,
        unloadable,
        derive(unloadable, __getnewargs__=len),
        derive(__new__=needs_one),
    ]
    assert [*filter(objects.is_unloadable, kinds)] == [unloadable]


def test_attributes_are_added_only_to_inherited_reducer_of_installed_class():
    day = derive(datetime.date)
    others = [
        derive(),
        derive(datetime.date, __slots__=()),
        derive(Exception),
        derive(day, __reduce__=len),
    ]
    others += [derive(day, __setstate__=len), derive(day, __module__="datetime")]
    assert [*filter(objects.loses_attributes, [day, *others])] == [day]


class Number(int):
    def __new__(cls, value):
        number = super().__new__(cls, value)
        number.is_new = True
        return number

    def __getattr__(self, name):
        raise AttributeError(name)


def test_usable_new_is_called_and_unassigned_slots_are_skipped():
    del (number := Number(3)).is_new
    copy = pickle.loads(dumps(number))
    assert (copy, copy.is_new) == (3, True)
    (slotted := derive(__slots__=("a", "b"))()).b = 1
    assert objects.attributes_and_slots(slotted) == ({}, {"b": 1})
    assert objects.make_row(('a "b"', "c"), (1, 2)).keys() == ['a "b"', "c"]


def test_endless_iterators_are_not_pickled_as_lists():
    kinds = itertools.count, itertools.cycle, itertools.repeat, derive(__next__=len)
    assert not any(map(objects.is_pickled_as_list, kinds))
    assert objects.is_pickled_as_list(type({}.values()))


def test_constants_are_installed_instances_compared_by_identity(sandbox):
    source = (
        "class A: pass\nclass B: __eq__ = len\nclass C: __reduce__ = len\na, b, c = A(), B(), C()"
    )
    sandbox.write(
        {"shop/__init__": "from .kinds import *\ntop = A()", "shop/kinds": source}, installed=True
    )
    shop = __import__("shop")
    assert objects.find_constants(shop.A) == {
        id(shop.a): ("shop.kinds", "a"),
        id(shop.top): ("shop", "top"),
    }
    assert not any(map(objects.find_constants, (shop.B, shop.C, sandbox.load("rules", source).A)))


def test_mocks_and_shadowed_functions_have_no_location(sandbox):
    rules = sandbox.load("rules", "def f(): pass\nclass A:\n def g(self): pass")
    original = rules.f
    rules.f = mock.create_autospec(original)
    rules.f.__module__ = "rules"
    assert introspection.locate(rules.f, "f") is introspection.locate(original) is None
    assert introspection.locate(rules.A.g) == (rules, "A.g")
    assert introspection.owning_module(dict(vars(rules))) is None


def test_copy_of_namespace_is_sent_only_inside_block(sandbox):
    main = sandbox.run("N = 1\ndef f(): return N")
    with introspection.override_namespaces({id(vars(main)): {"N": 2}}):
        assert pickle.loads(dumps(main.f))() == 2
    assert pickle.loads(dumps(main.f))() == 1


def test_annotations_name_only_types_and_modules():
    annotations = {"a": "not valid!", "b": "os.PathLike | A", "c": "data"}
    used = {"os": os, "A": int}
    assert introspection.globals_in_annotations(annotations, used | {"data": [], "B": int}) == used


def test_only_used_lazy_imports_are_resolved(sandbox, monkeypatch):
    importer = "__getattr__ = lambda name: __import__(f'{__name__}.{name}', fromlist=['__doc__'])"
    sandbox.write(
        {"shop/__init__": "", "shop/a/__init__": "", "shop/a/b": "", "shop/c": "", "shop/cc": ""}
    )
    shop = __import__("shop.a")
    for package in (shop, shop.a):
        exec(importer, vars(package))
    monkeypatch.setattr(lazy_imports, "LAZY_IMPORT", types.SimpleNamespace)
    monkeypatch.setattr(
        lazy_imports,
        "sys",
        types.SimpleNamespace(modules=sys.modules, lazy_modules={"shop.a.b", "shop.cc"}),
    )
    placeholder = types.SimpleNamespace(resolve=lambda: shop)
    namespace = {"shop": placeholder, "unused": placeholder}
    lazy_imports.run_lazy_imports(compile("lambda: (shop.a.b, shop.c)", "", "eval"), namespace)
    assert namespace == {"shop": shop, "unused": placeholder}
    assert {"shop.a.b", "shop.c", "shop.cc"} & sys.modules.keys() == {"shop.a.b"}
    make, arguments = lazy_imports.reduce_lazy_import(placeholder)
    assert make(*arguments) is shop


def test_classes_of_pydantic_and_sqlalchemy_are_recognised():
    page = derive(__pydantic_generic_metadata__={"origin": dict, "args": (int, str)})
    make, arguments = classes.reduce_derived_class(page)
    assert make(*arguments) == dict[int, str]
    assert classes.reduce_derived_class(derive(page)) is None
    assert (
        classes.reduce_derived_class(derive(__pydantic_generic_metadata__={"origin": None})) is None
    )
    registry = derive(__module__="sqlalchemy.orm.decl_api")()
    models = [derive(derive(registry=registry)), derive(_sa_registry=registry)]
    assert [*filter(classes.is_sqlalchemy_model, [*models, derive(registry=[1])])] == models


def test_customizing_packages_supply_a_metaclass_or_hook(sandbox):
    sandbox.write(
        {"orm": "import abc\nclass Meta(abc.ABCMeta): pass", "mixins": "class Plain: pass"},
        installed=True,
    )
    plugins = sandbox.load(
        "plugins", "class Base:\n def __init_subclass__(cls): pass", installed=True
    )
    model = derive(__import__("orm").Meta)("Model", (plugins.Base, __import__("mixins").Plain), {})
    assert ownership.find_customizing_packages(model) == {"orm", "plugins"}
    assert not ownership.find_customizing_packages(plugins.Base)


def test_import_site_is_innermost_module_other_than_script(sandbox):
    head = "from map_reduce.pickling.ownership import find_import_site as find\n"
    sandbox.write(
        {
            "outer": "import inner",
            "inner": head + "def f(): return eval('find()', {**globals()})\nsite = f()",
        }
    )
    main = sandbox.run(head + "import outer\nsite = find()")
    assert main.outer.inner.site == ("inner", 3)
    assert main.site == ownership.find_import_site()


def test_pip_target_folder_is_user_code_only_inside_project(sandbox, tmp_path, monkeypatch):
    monkeypatch.setattr(ownership, "project_folder", lambda: os.path.join(tmp_path, "app", ""))
    files = {
        "pure": "pure/__init__.py",
        "single": "single.py",
        "fast.a": "fast/a.py",
        "pur": "pur.py",
    }
    for folder, expected in (("app", ["pure", "single", "pur"]), ("apple", ["pur"])):
        root = tmp_path / folder
        for name in ("fast/inner", "pure-1.dist-info", "all-1.dist-info"):
            (root / name).mkdir(parents=True)
        (root / f"fast/inner/c{ownership.EXTENSION_SUFFIXES[0]}").touch()
        (root / "all-1.dist-info/RECORD").write_text("pure/__init__.py,,\nsingle.py,,\nfast/a.py,,")
        assert [
            name for name in files if ownership.is_user_file(name, str(root / files[name]))
        ] == expected
    space = types.ModuleType("space")
    space.__path__ = [sandbox.project / "space"]
    assert ownership.is_user_module(space)
    space.__path__.append(sandbox.site / "space")
    assert not ownership.is_user_module(space)
