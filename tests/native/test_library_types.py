"""The C extension treats keys of library types as the Python fallback does."""

import pickle
import random
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum
from uuid import UUID, SafeUUID

import numpy as np
import pytest

from map_reduce.execution.joins import joins
from map_reduce.execution.shuffle import keys
from map_reduce.execution.shuffle.serialization import dumps
from map_reduce.util.native import compiled

pytestmark = pytest.mark.skipif(compiled is None, reason="needs the C extension")


class Unequal(Enum):
    A = 1
    __hash__ = Enum.__hash__

    def __eq__(self, other):
        return False


class HashedByAddress(Enum):
    A = 1
    __hash__ = object.__hash__


class CustomId(UUID):
    pass


ACCEPTED = [
    UUID(int=5),
    *(base("Kind", "A").A for base in (Enum, Flag, IntEnum)),
    Enum("Kind", {"A": "a"}, type=str).A,
    datetime(2020, 1, 2, tzinfo=timezone.utc),
    timedelta(3),
    *(kind(7) for kind in (Decimal, np.int8, np.int64, np.uint32, np.float64, np.str_)),
]
REJECTED = [
    Unequal.A,
    HashedByAddress.A,
    CustomId(int=5),
    Enum("Kind", {"A": "nan"}, type=float).A,
    Decimal("sNaN"),
    *(kind("nan") for kind in (Decimal, np.float32, np.float64)),
    np.timedelta64("NaT", "s"),
    None,
]


@pytest.mark.parametrize("seed", range(3))
def test_accepted_keys_are_canonical_and_can_match(seed, monkeypatch):
    monkeypatch.setattr(keys, "compiled", None)
    rng = random.Random(seed)
    # There are more types than the C extension caches.
    for _ in range(200):
        accepted, rejected = rng.choice(ACCEPTED), rng.choice(REJECTED)
        for key in (accepted, (1, accepted), frozenset([accepted])):
            assert compiled.is_canonical(key)
            assert keys.canonical_form(key) is key
            assert joins._check_key(type(key) is tuple, key) is key
        assert not compiled.is_canonical((accepted, rejected))


def test_uuids_have_the_bytes_of_the_pickle_module():
    rng = random.Random(0)
    ids = [UUID(int=rng.getrandbits(128), is_safe=rng.choice([*SafeUUID])) for _ in range(50)]
    assert dumps(["int", *ids, *ids]) == pickle.dumps(["int", *ids, *ids], 5)


def test_patched_getstate_of_uuid_is_called(monkeypatch):
    ids = [UUID(int=number) for number in range(5)]
    assert pickle.loads(dumps(ids)) == ids
    monkeypatch.setattr(UUID, "__getstate__", lambda _: {"int": 9})
    assert pickle.loads(dumps(ids)) == [UUID(int=9)] * 5
