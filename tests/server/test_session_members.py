"""A session shares one lookup of the ring's members between concurrent callers."""

from __future__ import annotations

import math

import pytest

from map_reduce import ServerInterface
from map_reduce.errors import Unreachable


def test_concurrent_callers_share_failure_of_member_lookup(monkeypatch):
    with ServerInterface(slots=1, quiet=True) as cluster:
        access, asked = cluster._session, []

        def members():
            asked.append("the ring")
            raise Unreachable("the ring is frozen")

        monkeypatch.setattr(access, "members", members)
        with pytest.raises(Unreachable, match="frozen"):
            access.recent_members()
        # Pretend that the lookup failed while this caller was waiting for it.
        monkeypatch.setattr(access, "_survey_failed_s", math.inf)
        with pytest.raises(Unreachable, match="frozen"):
            access.recent_members()
        assert len(asked) == 1
