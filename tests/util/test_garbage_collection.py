"""After a pause, garbage collection resumes with its previous settings and finds all garbage."""

import gc
import weakref

import pytest

from map_reduce.util import gc_pause
from map_reduce.util.gc_pause import MANY_OBJECTS, USES_PER_COLLECTION, gc_paused

pytestmark = pytest.mark.long


class Knot:
    def __init__(self):
        self.itself = self


@pytest.fixture(autouse=True)
def as_it_was(unfrozen_heap):
    gc_pause._seen_frozen.clear()
    yield
    gc.enable()


def test_garbage_collection_resumes_after_a_pause():
    with gc_paused():
        assert not gc.isenabled()
        with gc_paused():
            pass
        assert not gc.isenabled()
    assert gc.isenabled()


def test_garbage_collection_that_the_user_disabled_stays_disabled():
    gc.disable()
    with gc_paused():
        pass
    assert not gc.isenabled()


def test_garbage_collection_resumes_after_an_error():
    with pytest.raises(KeyError), gc_paused():
        raise KeyError
    assert gc.isenabled()


def test_garbage_created_during_pause_is_collected_later():
    with gc_paused():
        left = weakref.ref(Knot())
    gc.collect()
    assert left() is None


@pytest.mark.parametrize("made", [10, MANY_OBJECTS + 10])
def test_repeated_pauses_do_not_accumulate_garbage(made):
    knots = weakref.WeakSet()
    for _ in range(2 * USES_PER_COLLECTION):
        knots.update(Knot() for _ in range(20))
        with gc_paused():
            assert len([[] for _ in range(made)]) == made
    assert len(knots) <= 20 * USES_PER_COLLECTION


def test_frozen_objects_stay_frozen():
    gc.freeze()
    try:
        frozen = gc.get_freeze_count()
        with gc_paused():
            pass
        assert gc.get_freeze_count() >= frozen - 100  # Some frozen objects may have been freed.
    finally:
        gc.unfreeze()


def test_pause_does_not_freeze_objects_on_free_threaded_python(monkeypatch):
    freezes = []
    monkeypatch.setattr(gc_pause, "HAS_GENERATIONS", False)
    monkeypatch.setattr(gc, "freeze", lambda: freezes.append(1))
    with gc_paused():
        knots = [Knot() for _ in range(2 * MANY_OBJECTS)]
    assert knots
    assert not freezes
    assert gc.isenabled()
