"""A callable's digest covers the values that are bound to it."""

from dataclasses import dataclass

import pytest

from map_reduce.fingerprints import fingerprint_code, fingerprint_items
from map_reduce.job import Cache


@dataclass
class Scaler:
    factor: int

    def scale(self, number):
        return number * self.factor


BINDINGS = {
    "instance": lambda value: Scaler(value).scale,
    "default": lambda value: lambda number, factor=value: number * factor,
    "keyword-only default": lambda value: lambda number, *, factor=value: number * factor,
}

DIGESTS = {
    "function": lambda function: fingerprint_code({"map": function}, Cache()).digest,
    "versioned": lambda function: fingerprint_code({"map": function}, Cache(version="1")).digest,
    "item": lambda function: fingerprint_items([function]).digest,
    "item without code": lambda function: fingerprint_items([function], with_code=False).digest,
}


@pytest.mark.parametrize("bind", BINDINGS.values(), ids=list(BINDINGS))
@pytest.mark.parametrize("digest", DIGESTS.values(), ids=list(DIGESTS))
@pytest.mark.sampled
def test_digest_depends_on_bound_value(digest, bind):
    assert digest(bind(2)) == digest(bind(2))
    assert digest(bind(2)) != digest(bind(3))
