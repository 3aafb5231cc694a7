"""Classes that are pickled by value keep the state that they had in the script."""

import abc
import ctypes
import dataclasses
import enum
import functools
import subprocess
import sys
import threading
from typing import ClassVar, Generic, NamedTuple, Protocol, TypedDict, TypeVar, runtime_checkable

import pytest

from map_reduce.pickling import classes
from map_reduce.pickling.pickler import ValuePickler, dump_bytes

PLUGINS = []


class Plugin:
    def __init_subclass__(cls, *, key="none", **given):
        super().__init_subclass__(**given)
        cls.key = key
        PLUGINS.append(cls)


class Reader(Plugin, key="r"):
    pass


@dataclasses.dataclass(frozen=True, slots=True)
class Writer(Plugin):
    """A class that is created twice, because ``dataclass(slots=True)`` rebuilds it."""

    size: int


TABLES = []


class Table(type):
    def __new__(cls, name, bases, body, *, table):
        if not body.get("columns"):
            raise TypeError(f"{name} has no columns")
        return super().__new__(cls, name, bases, body)

    def __init__(cls, name, bases, body, *, table):
        super().__init__(name, bases, body)
        cls.table = table
        TABLES.append(name)


class User(metaclass=Table, table="users"):
    columns = ("name",)


class Constant(type):
    def __setattr__(cls, name, value):
        raise AttributeError(f"{name} is constant")

    def __getattr__(cls, name):
        raise LookupError(f"there is no constant {name}")


class Numbers(metaclass=Constant):
    E = 3


MADE = {}


class Single(type):
    def __call__(cls, *given):
        if cls not in MADE:
            MADE[cls] = super().__call__(*given)
        return MADE[cls]


class Settings(metaclass=Single):
    def __init__(self):
        self.rate = 1


Settings().rate = 5


class Shape(abc.ABC):
    @abc.abstractmethod
    def area(self): ...


class Foreign:
    pass


Shape.register(Foreign)

T = TypeVar("T")


class Box(Generic[T]):
    pass


class Numbered(Box[int]):
    pass


@runtime_checkable
class Sized(Protocol):
    size: int


class Event(TypedDict, total=False):
    at: int


class Click(Event):
    page: str


class Point(NamedTuple):
    x: int
    y: int = 5


class Town:
    def __init__(self, name):
        self.name = name

    def __eq__(self, other):
        return self.name == other.name

    def __hash__(self):
        return hash(self.name)


class Only:
    made = None

    def __new__(cls):
        if cls.made is None:
            cls.made = super().__new__(cls)
        return cls.made


class Noted:
    all: ClassVar = {}

    def __init__(self, name):
        self.name = name
        self.all[name] = self

    def __reduce__(self):
        return Noted, (self.name,)


Only().number = 3
Noted("a")
Point.ORIGIN = Point(0)
Town.SIZES = {Town("Oslo"): 7}


class Slots:
    __slots__ = ("__hidden", "shown")

    def __init__(self):
        self.__hidden = self.shown = 4

    def both(self):
        return self.__hidden + self.shown


class Planet(enum.Enum):
    EARTH = (5.9, 6.3)
    MARS = (0.6, 3.3)
    RED = MARS

    def __init__(self, mass, radius):
        self.mass = mass
        self.radius = radius


class Coordinate(bytes, enum.Enum):
    def __new__(cls, value, label):
        made = bytes.__new__(cls, [value])
        made._value_ = value
        made.label = label
        return made

    X = (0, "x axis")
    Y = (1, "y axis")


class Lowered(enum.Enum):
    def _generate_next_value_(name, *_):
        return name.lower()

    ONE = enum.auto()


class Rights(enum.IntFlag):
    READ = 1
    WRITE = 2
    ALL = 3


class Range(tuple, enum.Enum):
    DAY = (0, 24)


def twice(number):
    return 2 * number


class Rule(enum.Enum):
    TWICE = getattr(enum, "member", lambda value: value)(functools.partial(twice))


class Contains(enum.EnumMeta):
    def __contains__(cls, value):
        return value in cls._value2member_map_


class Level(enum.Enum, metaclass=Contains):
    LOW = 1


class Head(ctypes.BigEndianStructure):
    _fields_ = (("kind", ctypes.c_uint8), ("sizes", ctypes.c_uint16 * 2))
    _pack_ = 1


class Link(ctypes.Structure):
    pass


Link._fields_ = [("next", ctypes.POINTER(Link)), ("head", Head)]


def is_refused(act):
    try:
        act()
    except (AttributeError, TypeError):
        return True
    return False


SEEN = {
    "told of subclasses": lambda: (
        [one.__name__ for one in PLUGINS],
        [one.key for one in PLUGINS],
        PLUGINS[-1] is Writer,
    ),
    "a metaclass with arguments": lambda: (User.table, TABLES),
    "constants": lambda: (Numbers.E, is_refused(lambda: setattr(Numbers, "E", 2))),
    "one object": lambda: Settings().rate,
    "abstract": lambda: (isinstance(Foreign(), Shape), is_refused(Shape)),
    "generic": lambda: repr(Numbered.__orig_bases__[0]).rpartition(".")[2],
    "protocol": lambda: (isinstance(Writer(1), Sized), isinstance(1, Sized)),
    "typed dict": lambda: (Click(page="/"), sorted(Click.__optional_keys__)),
    "named tuple": lambda: Point(1)._asdict(),
    "objects of the class itself": lambda: (tuple(Point.ORIGIN), Town.SIZES.get(Town("Oslo"))),
    "a class with a single object": lambda: (Only().number, Only() is Only.made),
    "objects that their class registers": lambda: [one.name for one in Noted.all.values()],
    "slots": lambda: (Slots().both(), is_refused(lambda: setattr(Slots(), "other", 1))),
    "members with attributes": lambda: (
        Planet.MARS.mass,
        Planet((5.9, 6.3)).name,
        Planet["RED"] is Planet.MARS,
        len(Planet),
    ),
    "members with their own __new__": lambda: (Coordinate.Y[0], Coordinate(1).label),
    "automatic values": lambda: Lowered("one").name,
    "flags": lambda: (
        (Rights.READ | Rights.WRITE) is Rights.ALL,
        Rights.READ in Rights.ALL,
        Rights(2).name,
    ),
    "members that are tuples": lambda: (Range.DAY[1], Range((0, 24)).name),
    "an enumeration's metaclass": lambda: (1 in Level, 5 in Level),
    "members that are functions": lambda: (Rule.TWICE.value(4), Rule(Rule.TWICE.value).name),
    "structures": lambda: (
        list(Head.from_buffer_copy(b"\1\0\2\0\3").sizes),
        ctypes.sizeof(Link),
        Link.next.size,
    ),
}


@pytest.fixture(scope="module")
def elsewhere():
    """Call the functions in a new process that lacks these classes, and return their results."""
    load = "import pickle, sys; print({k: f() for k, f in pickle.load(sys.stdin.buffer).items()})"
    pickled = dump_bytes(SEEN, ValuePickler)
    run = subprocess.run([sys.executable, "-c", load], input=pickled, capture_output=True)
    assert run.returncode == 0, run.stderr.decode()
    return eval(run.stdout)


@pytest.mark.parametrize("case", SEEN)
def test_class_pickled_by_value_behaves_the_same_in_another_process(case, elsewhere):
    assert elsewhere[case] == SEEN[case]()


def test_subclass_hooks_still_run_in_other_threads():
    def define():
        type("Late", (Plugin,), {})

    told = len(PLUGINS)
    with classes._suppress_subclass_hook(Plugin):
        type("Unheard", (Plugin,), {})
        thread = threading.Thread(target=define)
        thread.start()
        thread.join()
    assert [one.__name__ for one in PLUGINS[told:]] == ["Late"]
    del PLUGINS[told:]
