"""Constants of installed packages keep their identity, unless the sender has changed them."""

import importlib
import pickle
import sys

import pytest

from map_reduce.client.inputs.items.snapshots import restore, take_snapshots
from map_reduce.execution.pipeline.folding import FoldValues
from map_reduce.fingerprints import fingerprint_code, fingerprint_items
from map_reduce.job import Cache
from map_reduce.pickling import installed_constants
from map_reduce.pickling.pickler import DataPickler, Pickler, dump_bytes

KINDS = """
import dataclasses, functools

class Token(tuple):
    def __init__(self, *arguments):
        self.subtypes = set()

    def __getattr__(self, name):
        if not name[0].isupper():
            raise AttributeError(name)
        child = vars(self)[name] = Token((*self, name))
        child.parent = self
        self.subtypes.add(child)
        return child

class Word(str):
    def __new__(cls, text, rank):
        word = super().__new__(cls, text)
        word.rank = rank
        return word

@dataclasses.dataclass(frozen=True, slots=True)
class Unit:
    size: float

class Colour:
    pass

class Anything:
    def __eq__(self, other):
        return True

@dataclasses.dataclass
class Settings:
    level: int

class Bound(functools.partial):
    pass

ROOT = Token()
KEYWORD = ROOT.Keyword
SELECT = Word("select", 1)
ZERO = Unit(0.0)
Colour.RED = Colour()
ANY = Anything()
DEFAULTS = Settings(1)
BOUND = Bound(max, 1)
"""


class CodePickler(Pickler):
    is_for_code = True


@pytest.fixture
def lexer(sandbox):
    modules = {
        "lexer/__init__": KINDS,
        "lexer/units": "from lexer import Unit\nMILE = Unit(1609.0)",
    }
    sandbox.write(modules, installed=True)
    return importlib.import_module("lexer")


@pytest.mark.parametrize(
    "name", ["ROOT", "KEYWORD", "KEYWORD.DML.Select", "SELECT", "ZERO", "Colour.RED", "ANY"]
)
def test_constant_keeps_its_identity_in_a_container(sandbox, lexer, name):
    received = sandbox.send({"kinds": [eval(name, vars(lexer))]}, DataPickler)
    assert sys.modules["lexer"] is not lexer
    assert received["kinds"][0] is eval(name, vars(sys.modules["lexer"]))


def test_constant_keeps_its_identity_if_receiver_has_created_further_ones(lexer):
    pickled = dump_bytes(lexer.KEYWORD, DataPickler)
    assert lexer.KEYWORD.Later
    assert pickle.loads(pickled) is lexer.KEYWORD


def test_unhashable_constant_keeps_its_identity_only_in_code(sandbox, lexer):
    assert pickle.loads(dump_bytes(lexer.DEFAULTS, DataPickler)) is not lexer.DEFAULTS
    assert sandbox.send(lexer.DEFAULTS, CodePickler) is sys.modules["lexer"].DEFAULTS


@pytest.mark.parametrize(
    ("change", "name", "check"),
    [
        ("ROOT.Name.colour = 'red'", "KEYWORD", "value.parent.Name.colour == 'red'"),
        ("ROOT.Alias = KEYWORD", "ROOT", "value.Alias is value.Keyword"),
        ("KEYWORD.subtypes.add(ROOT)", "KEYWORD", "value.subtypes == {()}"),
        ("SELECT.rank = True", "SELECT", "value.rank is True and SELECT.rank is not True"),
        ("del SELECT.rank", "SELECT", "not vars(value)"),
        ("SELECT = Word('pick', 1)", "SELECT", "value == 'pick'"),
        ("ZERO = Unit(-0.0)", "ZERO", "str(value.size) == '-0.0'"),
        ("NEW = Unit(5)", "NEW", "value.size == 5"),
        ("DEFAULTS.level = 2", "DEFAULTS", "(value.level, DEFAULTS.level) == (2, 1)"),
        ("BOUND = Bound(max, 7)", "BOUND", "value(0) == 7"),
    ],
)
def test_changed_or_new_constant_is_received_with_its_state(sandbox, lexer, change, name, check):
    exec(change, vars(lexer))
    received = sandbox.send(getattr(lexer, name), CodePickler)
    assert eval(check, vars(sys.modules["lexer"]), {"value": received})


def test_constant_of_another_module_is_found_only_if_that_module_is_imported(sandbox, lexer):
    pickled = dump_bytes(importlib.import_module("lexer.units").MILE, Pickler)
    sandbox.restart(is_worker=True)
    assert pickle.loads(pickled).size == 1609
    assert "lexer.units" not in sys.modules
    units = importlib.import_module("lexer.units")
    assert pickle.loads(pickled) is units.MILE


def test_repeated_item_of_an_iterator_keeps_its_constants(lexer):
    item = [lexer.KEYWORD, lexer.ZERO]
    first, second = restore([*take_snapshots(iter([item, item]))])
    assert first is not second
    assert second[0] is lexer.KEYWORD
    assert second[1] is lexer.ZERO


def test_values_of_a_fold_keep_their_constants(lexer):
    constants = [lexer.KEYWORD, lexer.ZERO, lexer.Colour.RED, lexer.ANY]
    fold = FoldValues(lambda first, second: first + second)
    *folded, settings = fold("key", [constants, [lexer.DEFAULTS]])
    assert [*map(id, folded)] == [*map(id, constants)]
    assert settings is not lexer.DEFAULTS


@pytest.mark.slow
def test_large_family_with_sets_is_fingerprinted_in_reasonable_time(lexer):
    tokens = [getattr(lexer.KEYWORD, f"Kind{number}") for number in range(80)]
    assert fingerprint_items(tokens[:1]).digest != fingerprint_items(tokens[1:2]).digest


def test_constant_does_not_change_keys_of_calls(sandbox, lexer, monkeypatch):
    main = sandbox.run("""
        from lexer import SELECT
        def affected(item): return item is SELECT
    """)
    affected = fingerprint_code({"map": main.affected}, Cache())
    items = fingerprint_items([lexer.SELECT])

    monkeypatch.setattr(installed_constants, "has_constants", lambda kind: False)
    assert fingerprint_code({"map": main.affected}, Cache()).digest == affected.digest
    assert fingerprint_items([lexer.SELECT]).digest == items.digest
