"""Which listeners are woken when a job changes."""

import pytest

from map_reduce.scheduling.master.change_notifier import ChangeListeners


def test_change_wakes_only_current_listeners_of_that_name():
    changes = ChangeListeners()
    with changes.subscribe("a") as first, changes.subscribe("b") as other:
        with pytest.raises(KeyError), changes.subscribe("a") as removed:
            raise KeyError
        with changes.subscribe("a") as second:
            changes.notify("unknown")
            assert not first.is_set()
            changes.notify("a")
    changes.notify("b")
    assert [event.is_set() for event in (first, second, removed, other)] == [
        True,
        True,
        False,
        False,
    ]
