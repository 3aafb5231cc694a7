"""Each step property covers every class that has the underlying field.

The analyses for seeds, pruning and caching only see the functions that these properties return.
"""

import pytest

from map_reduce.client.pipeline import steps
from map_reduce.plan import plan


def list_subclasses(module, base):
    return [one for one in vars(module).values() if isinstance(one, type) and issubclass(one, base)]


def fill(kind):
    """Return an instance in which each field holds its own name."""
    return kind(**{name: name for name in kind.__struct_fields__})


@pytest.mark.parametrize("kind", list_subclasses(plan, plan.ItemOperation))
def test_the_function_of_every_operation_is_found(kind):
    operation = kind(**dict.fromkeys(kind.__struct_fields__, len))
    step = steps.ItemStep("map", "job.py:1", (), operation)
    assert (step.function is not None) == hasattr(operation, "function")


@pytest.mark.parametrize("kind", list_subclasses(steps, steps.Step))
def test_the_fields_of_every_step_are_found(kind):
    step = fill(kind)
    found = step.item_operation, step.join_kind, *step.keys_and_reducers
    names = "operation", "how", "key", "keys", "reduce", "combine"
    assert found == tuple(name if name in kind.__struct_fields__ else None for name in names)
