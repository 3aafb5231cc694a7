"""The caching unpickler looks up each class once, and does not keep loaded objects alive."""

import io
import pickle
import weakref

from map_reduce.util.gc_pause import gc_paused
from map_reduce.util.unpickler import CachingUnpickler


def test_repeated_class_is_looked_up_once():
    names = []

    class Recording(CachingUnpickler):
        def find_class(self, module, name):
            names.append(name)
            return super().find_class(module, name)

    data = b"(" + b"cbuiltins\nint\ncbuiltins\nstr\n" * 3 + b"l."
    assert Recording(io.BytesIO(data)).load() == [int, str] * 3
    assert names == ["int", "str"]


def test_loaded_object_is_freed_without_the_garbage_collector():
    with gc_paused():
        reference = weakref.ref(CachingUnpickler(io.BytesIO(pickle.dumps({1}))).load())
        assert reference() is None
