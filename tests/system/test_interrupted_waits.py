"""Ctrl-C never leaves a condition variable locked by the user's thread."""

import threading
from itertools import count

from interrupting import interrupt_at

from map_reduce.fingerprints.values import ValueDigester
from map_reduce.system import signals


def test_ctrl_c_at_any_point_of_a_wait_leaves_no_lock_or_waiter():
    condition = signals.Condition()

    def wait():
        with condition:
            condition.wait(0)

    for point in count():
        if not interrupt_at(point, wait):
            break
        assert not condition._is_owned()
        assert not condition._waiters
    assert point > 5


def test_cache_keys_equal_those_of_the_standard_classes():
    standard = [threading.Condition(), threading.Event()]
    own = [signals.Condition(), signals.InterruptibleEvent()]
    standard[1].set()
    own[1].set()
    assert ValueDigester().digest(own) == ValueDigester().digest(standard)


def test_condition_has_all_attributes_of_the_standard_class():
    condition = signals.Condition()
    assert [name for name in dir(threading.Condition()) if not hasattr(condition, name)] == []
