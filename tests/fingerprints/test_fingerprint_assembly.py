"""How parts are combined into fingerprints, names and messages."""

import functools
import locale
import os
import time
from types import SimpleNamespace

import pytest

from map_reduce.fingerprints import (
    describe_change,
    describe_unknown,
    fingerprint,
    fingerprint_code,
    process,
)
from map_reduce.fingerprints.names import FOLDER_PART, name_functions
from map_reduce.fingerprints.walk import SHARING_PART, UNKNOWN_PART, Walk
from map_reduce.job import Cache
from map_reduce.shipping.used_names import MISSING


@pytest.fixture(autouse=True)
def plain_process(sandbox, monkeypatch):
    """Hide the settings and monkeypatches of the test's process."""
    monkeypatch.setattr(process, "capture_settings", lambda dumps: {})
    monkeypatch.setattr(process.monkeypatches, "find_script_changes", list)
    monkeypatch.setattr(fingerprint, "project_folder", lambda: sandbox.project)


CODE = {"the argument map", "`f`", "`A`", "the time zone"}
NAME = {"the argument map", "`f`", "the version"}
DECLARED = {"the declared values", "the file rules.py"}


@pytest.mark.parametrize(
    ("version", "is_of_step", "parts", "ignored"),
    [
        (None, False, CODE | DECLARED | {"the version of map-reduce"}, set()),
        (0, False, NAME | DECLARED, CODE),
        (0, True, NAME | {FOLDER_PART}, CODE | DECLARED),
    ],
)
def test_version_decides_which_parts_count(sandbox, version, is_of_step, parts, ignored):
    cache = Cache(files=sandbox.load("rules", "").__file__, values=0, version=version)
    main = sandbox.run("class A: pass\ndef f(): return A")
    found = fingerprint_code({"map": main.f}, cache, is_of_step=is_of_step)
    assert ({*found.parts}, {*found.ignored}) == (parts | {"the version of Python"}, ignored)
    assert found.digest == fingerprint.combine_parts(dict(reversed(found.parts.items())))
    assert [name for name, _ in found.tokens] == ["class __main__:A"]


def test_unknown_values_are_reported_unless_version_replaces_them(sandbox):
    main = sandbox.run("rows = (n for n in [])\ndef f(): return rows")
    found = fingerprint_code({"map": main.f}, Cache(version=1, values=main.rows))
    assert describe_unknown(found.parts).startswith(f"the declared values{UNKNOWN_PART}")
    assert describe_unknown(found.ignored) == ""


def test_rotated_secret_changes_only_exact_name(sandbox):
    names = []
    for key in ("first-1234-5678-abcd", "second-1234-5678-abcd"):
        os.environ["SHOP_API_KEY"] = key
        main = sandbox.run(f"KEY = {key!r}\ndef f(key): return KEY, getenv('SHOP_API_KEY')")
        found = fingerprint_code({"map": functools.partial(main.f, key)}, Cache(version=1))
        assert found.name.exact == found.digest
        names.append(found.name._replace(values=found.name.digest_values()))
    old, new = names
    assert old.exact != new.exact
    assert old._replace(exact=new.exact) == new


def test_family_depends_on_version_but_not_on_folder(sandbox):
    names = []
    for version in (1, 1, 2):
        sandbox.move()
        names.append(fingerprint_code({"map": len}, Cache(version=version), is_of_step=True).name)
    assert names[0].family == names[1].family != names[2].family
    assert names[0].digest != names[1].digest


CALLABLES = """
import functools, msgspec
def f(): pass
def make(n): return lambda: n
class A:
    def __init__(self, **values): vars(self).update(values)
    def run(self): pass
    create = classmethod(f)
class S(msgspec.Struct): n: int
class Wrapper(A):
    __module__ = 'map_reduce.wrappers'
    __call__ = len
"""


def make_name(folder=None, **functions):
    return name_functions(functions, (b"exact", b"public"), b"", {}, folder)


def test_name_has_title_and_bound_values(sandbox):
    main = sandbox.run(CALLABLES)
    for expression, title, values in [
        (
            "functools.partial(A(n=1).run, 2, k=3)",
            "A.run",
            {"the attribute `n`": 1, "argument 1": 2, "the argument `k`": 3},
        ),
        ("make(1)", "make.<locals>.<lambda>", {"the variable `n`": 1}),
        ("S(1)", "S", {"the attribute `n`": 1}),
        ("A(n=f)", "A", {"the attribute `n`": main.f}),
        ("A", "A", {}),
        ("A.create", "f", {}),
        ("functools.cache(f)", "f", {}),
        ("Wrapper(a=1, b=Wrapper(), c=Wrapper(d=f))", "f", {}),
    ]:
        name = make_name(map=eval(expression, vars(main)), reduce=sum)
        assert (name.title, name.places) == (f"`{title}`", {"the script": "job.py"})
        assert name.values == {f"{label} of `{title}`": value for label, value in values.items()}
        assert len({*name.digest_values().values()}) == len(values)


def test_name_lists_files_only_if_it_belongs_to_a_project(sandbox):
    rules = sandbox.load("rules", CALLABLES)
    folder = str(sandbox.project)
    assert make_name(map=len) is None
    both = make_name(reduce=rules.S(1), map=rules.A(n=2))
    assert (both.title, both.places, [*both.values.values()]) == ("`A` and `S`", {}, [2, 1])
    assert make_name(folder, map=rules.f).places == {
        FOLDER_PART: folder,
        "the file of `f`": "rules.py",
    }


def test_family_depends_on_roles_seeds_and_code_of_lambdas(sandbox):
    main = sandbox.run(CALLABLES)
    maps = [main.f, main.A, lambda: 1, lambda: 2]
    maps += [main.Wrapper(call=main.f, seeder=main.Wrapper(seed=seed)) for seed in (0, 1)]
    names = [make_name(map=function) for function in maps]
    names += [make_name(reduce=main.f), *(make_name(map=main.f, reduce=g) for g in (min, max))]
    assert len({name.family for name in names}) == len(names)
    assert make_name(map=main.A(n=main.Wrapper(seed=1))).family == names[1].family
    assert make_name(map=main.Wrapper(call=main.f, own=main.A(seed=1))).family == names[0].family


def test_change_is_described_by_most_specific_parts():
    general = ["the module m", "the argument map", SHARING_PART]
    unknown = f"x{UNKNOWN_PART}"
    for edited, added, removed, text in [
        ([], [], [], ""),
        ([*general, "a"], "b", "c", "a has changed"),
        (general[:1], "b", "c", "the module m has changed"),
        ([], "b", "c", "b and c have changed"),
        ("abc", [], [], "a, b and c have changed"),
        ("abcd", [], [], "a, b, c and 1 more have changed"),
        ("a", [], ["the version"], "the version has changed"),
        (["the declared values"], [], [], "the declared values have changed"),
        ("a", [unknown], [], unknown),
    ]:
        same = {f"y{UNKNOWN_PART}": b""}
        before = dict.fromkeys([*edited, *removed], b"0") | same
        assert describe_change(before, dict.fromkeys([*edited, *added], b"1") | same) == text


def test_digest_of_script_class_is_that_in_existing_cache_keys(sandbox):
    main = sandbox.run("class A: n = 1\nM = object()")
    items = (main.A(), main.M)
    digests = [
        fingerprint.fingerprint_items(items, with_code=flag).digest for flag in (True, False)
    ]
    digests.append(fingerprint_code({"map": items}, Cache()).parts["the argument map"])
    assert [digest.hex()[:12] for digest in digests] == [
        "decda3ae4796",
        "bfcad1e3eafd",
        "36c78f081ec1",
    ]


@pytest.mark.parametrize("is_inline", [False, True])
def test_patches_of_script_and_command_are_parts(sandbox, monkeypatch, is_inline):
    def report(module):
        return lambda names, **_: {(module, name): 1 for name in names & {"own", "installed"}}

    patches = {
        ("socket", "setdefaulttimeout"): 5,
        ("lib", "a"): MISSING,
        ("lib", "b"): ("deleted",),
    }
    command = SimpleNamespace(find_changes=report("tool"), find_unsent=report("unsent"))
    monkeypatch.setattr(process.monkeypatches, "find_script_changes", patches.items)
    monkeypatch.setattr(process.monkeypatches, "added_frame_methods", report("frame"))
    monkeypatch.setattr(process.script, "running_commands", lambda: [command])
    vendor = sandbox.load("vendor", "f = lambda x: x.installed", installed=True)
    parts = fingerprint_code(
        {"map": [sandbox.run("f = lambda x: x.own").f, vendor.f]}, Cache(), is_inline=is_inline
    ).parts
    expected = {"`lib.a`", "`lib.b`", "`frame.own`", "`tool.own`", "`tool.installed`"}
    unsent = {"`unsent.own`", "`unsent.installed`"} if is_inline else set()
    assert {name for name in parts if "." in name and "<" not in name} == expected | unsent
    assert parts["`lib.a`"] == parts["`lib.b`"]


def test_time_zone_and_code_of_options_are_parts(sandbox, monkeypatch):
    main = sandbox.run("N = 1\ndef f(): return N")
    monkeypatch.setattr(process, "capture_settings", lambda dumps: {"django": dumps(main.f)})
    for values, name in (
        (os.environ, "TZ"),
        (vars(time), "tzname"),
        (vars(time), "timezone"),
        (vars(main), "N"),
    ):
        before = process.digest_settings()
        with monkeypatch.context() as patch:
            patch.setitem(values, name, "other")
            assert process.digest_settings() != before


def digest_flags(monkeypatch, words, argv=(), options=(), **flags):
    flags = SimpleNamespace(**{"optimize": 0, "utf8_mode": 0, "ignore_environment": 0} | flags)
    interpreter = SimpleNamespace(flags=flags, argv=argv, _xoptions=options, version_info=(3, 12))
    monkeypatch.setattr(process, "sys", interpreter)
    walk = Walk()
    walk.words.update(words.split())
    return process.digest_variables(walk)


def test_arguments_and_flags_count_only_if_code_depends_on_them(monkeypatch):
    digest = functools.partial(digest_flags, monkeypatch)
    for word in ("argv", "parse_args", "parse_known_args"):
        assert digest(word, ["a.py", "1"]) == digest(word, ["b.py", "1"]) != digest(word, ["a.py"])
    assert digest("other", optimize=2) == digest("__debug__ __doc__") == {}
    for word in ("__debug__", "AssertionError"):
        assert [*digest(f"{word} __doc__", optimize=1)] == ["the flag -O of Python"]
    assert [*digest("__doc__", optimize=2)] == ["the flag -OO of Python"]
    os.environ["SHOP_MODE"] = ""
    for word in ("environ", "environb", "getenv", "getenvb", "expandvars"):
        assert [*digest(f"{word} SHOP_MODE")] == ["the environment variable SHOP_MODE"]


def test_utf8_mode_counts_only_if_a_flag_changes_the_encoding(monkeypatch):
    def counts(word="open", variable="", name="de", encoding="latin-1", **flags):
        os.environ["PYTHONUTF8"] = variable
        monkeypatch.setattr(locale, "setlocale", lambda _: name)
        monkeypatch.setattr(locale, "getencoding", lambda: encoding, raising=False)
        return bool(
            digest_flags(monkeypatch, word, **{"options": ["utf8"], "utf8_mode": 1} | flags)
        )

    assert all(map(counts, ("open", "read_text", "subprocess", "loadtxt")))
    assert counts(variable="0", name="C")
    assert counts(variable="1", options=[], ignore_environment=1, utf8_mode=0)
    assert not any([counts("other"), counts(options=[]), counts(variable="1"), counts(name="C")])
    assert not any([counts(name="POSIX"), counts(encoding="UTF8"), counts(utf8_mode=0)])
