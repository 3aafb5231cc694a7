"""Plans the stages of a join.

A join first stores the side that seems smaller. Only then is its size known, so the plan contains
every possible continuation, and each feed states the case in which it is needed::

    one side stored ─┬─ it fits in memory ─▶ other side, joined as it is read ──────┬─▶ next step
                     └─ other side stored ─┬─ that fits ─▶ first side, joined ──────┤
                                           └─ both shuffled ────────────────────────┘

The middle branch is only for inner joins. A stable plan omits it, because it would change the cache
keys.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import asdict, replace

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning import side_sizes
from map_reduce.client.pipeline.planning.flows import Flow, StageBuilder, merge
from map_reduce.execution.pipeline import plan
from map_reduce.execution.pipeline.plan import Feed
from map_reduce.messages.stages import StageInput

PACKED_SIDE_BYTES_MIN = 64 << 20
"""A side of a join from less input is likely to be broadcast, so its rows are not packed."""

NARROWED_BYTES_MIN = 1 << 20
"""A side of a join from less input is broadcast as it is."""


class JoinPlanner:
    """Plans one join. Its sides have numbers: 0 is the left, 1 the right.

    Args:
        shows_order: whether the order of its pairs can be seen. That follows the side which is not
            broadcast, and a filter must not change it.
        is_only_counted: whether the pipeline uses only the number of the join's results.
    """

    def __init__(
        self, builder: StageBuilder, step: steps.JoinStep, shows_order: bool, is_only_counted: bool
    ) -> None:
        self._is_only_counted = is_only_counted
        self._shows_order = shows_order
        self._builder = builder
        self._step = step
        self._stored_sides: dict[int, Flow] = {}  # by their stages

    def add_stages(self, *sides: Flow) -> Flow:
        """Add the stages of the join, and return its items."""
        builder = self._builder
        step = self._step
        sizes = self._guess_sizes()
        small = _side_to_broadcast(step.how, sizes)
        if builder.is_stable and small is not None:
            # Fused with the join, their entries would depend on the other side, and on which of
            # the two is smaller.
            sides = tuple(builder.store(side) if side.calls_functions else side for side in sides)
        elif small is not None and self._should_narrow(small, sizes):
            return self._plan_narrowed_join(sides, small, sizes)
        first = 1 if small is None else small
        other = 1 - first
        is_large = small is None or sizes[first] > PACKED_SIDE_BYTES_MIN
        stages = {first: self._store_side(first, sides[first], packs=is_large)}
        unless = 0 if small is None else stages[first]
        stages[other] = self._store_side(other, _unless_broadcast(sides[other], unless))
        has_second_chance = step.how == "inner" and not builder.is_stable
        shuffled = self._shuffle_sides(stages, stages[other] if has_second_chance else unless)
        if small is None:
            return shuffled

        known = _find_known_columns(step)
        probe = plan.ProbeBroadcast(step.how, other == 0, step.keys[other], stages[first], known)
        probed = builder.add(_if_broadcast(sides[other], stages[first]), step, probe)
        if has_second_chance:
            stored = self._probe_stored(first, stages, too_large=(stages[first],))
            probed = merge(probed, stored)
        return merge(probed, shuffled)

    def _guess_sizes(self) -> list[float]:
        """Return the sizes of the sides, or zeros if the plan does not depend on them."""
        how = self._step.how
        sides = self._step.inputs
        if how == "outer" or (how != "inner" and self._builder.is_stable):
            return [0.0, 0.0]
        if self._builder.is_stable:  # released keys depend on the side that this chooses
            return [*map(side_sizes.sum_input_bytes, sides)]
        sizes = [*map(side_sizes.guess_bytes, sides)]
        if how != "inner" or self._shows_order:
            return sizes
        filtered = [side_sizes.guess_bytes(side, side_sizes.FILTERED_SHARE) for side in sides]
        small = _side_to_broadcast(how, filtered)
        assert small is not None
        # The items of the side with more input need not be picklable while the other is broadcast.
        is_same = small == _side_to_broadcast(how, sizes)
        return filtered if is_same or side_sizes.is_surely_storable(sides[small]) else sizes

    def _should_narrow(self, side: int, sizes: list[float]) -> bool:
        """Whether the only side that can be broadcast is far the larger one, and its unmatched
        items are not needed, not even for their columns."""
        step = self._step
        if step.how == "inner" or step.blank_sides != (None, None):
            return False
        kept = step.inputs[1 - side]
        kept_bytes = sizes[1 - side]
        # Narrowing stores the kept side, which a flat_map can make larger than its input. Storing
        # also turns iterators into lists, so it can be skipped only if no function sees the items.
        is_unseen = self._is_only_counted and not any(map(callable, step.keys))
        is_optional = is_unseen and not self._shows_order and step.how in ("semi", "anti")
        if is_optional and sizes[side] <= PACKED_SIDE_BYTES_MIN and side_sizes.has_flat_map(kept):
            kept_bytes = side_sizes.sum_input_bytes(kept)
        return sizes[side] > max(NARROWED_BYTES_MIN, 2 * kept_bytes)

    def _plan_narrowed_join(self, sides: tuple[Flow, ...], large: int, sizes: list[float]) -> Flow:
        """Store the side that the join keeps, and of the large side only what matches it."""
        builder = self._builder
        step = self._step
        kept = 1 - large
        is_large = sizes[kept] > PACKED_SIDE_BYTES_MIN
        stages = {kept: self._store_side(kept, sides[kept], packs=is_large)}
        keyed = builder.add(sides[large], step, _key_for_join(step, large))
        match = plan.ProbeBroadcast("semi", large == 0, step.keys[large], stages[kept])
        if _has_columns_as_key(step, large):  # reading it twice is quicker than keying all rows
            narrowed = builder.add(_if_broadcast(sides[large], stages[kept]), step, match)
            narrowed = builder.add(narrowed, step, _key_for_join(step, large))
        else:
            match = plan.ProbeStored(**asdict(match), keeps_keys=True)
            narrowed = builder.add(_if_broadcast(keyed, stages[kept]), step, match)
        both = merge(narrowed, _unless_broadcast(keyed, stages[kept]))
        stages[large] = self._store_keyed(large, both._replace(names=keyed.names), packs=False)
        shuffled = self._shuffle_sides(stages, stages[large])
        return merge(self._probe_stored(kept, stages), shuffled)

    def _store_side(self, side: int, flow: Flow, packs: bool = True) -> int:
        """Return the number of the stage."""
        keyed = self._builder.add(flow, self._step, _key_for_join(self._step, side))
        return self._store_keyed(side, keyed, packs)

    def _store_keyed(self, side: int, flow: Flow, packs: bool) -> int:
        builder = self._builder
        step = self._step
        output = plan.StorePairs() if step.blank_sides[side] is None else plan.StoreRows()
        stored = builder.cut(flow, step, output, f"{('left', 'right')[side]} side of {step.name}")
        self._stored_sides[len(builder.stages)] = stored
        builder.pack_last_stage(packs)
        return len(builder.stages)

    def _shuffle_sides(self, stages: dict[int, int], unless: int) -> Flow:
        """Join the stored sides in a shuffle, unless that stage is broadcast."""
        builder = self._builder
        step = self._step
        numbers = stages[0], stages[1]
        left, right = (
            builder.add(
                self._stored_sides[stage], step, plan.RouteForJoin(step.how, is_left, numbers)
            )
            for is_left, stage in zip((True, False), numbers, strict=True)
        )
        both = _unless_broadcast(merge(right, left), unless)  # a key's right items come first
        return builder.cut(
            both, step, plan.JoinGroups(step.how, numbers, _find_known_columns(step))
        )

    def _probe_stored(
        self, side: int, stages: dict[int, int], too_large: tuple[int, ...] = ()
    ) -> Flow:
        """Join a stored side with the other one, if that is broadcast."""
        builder = self._builder
        step = self._step
        own = stages[side]
        other = stages[1 - side]
        read = StageInput(own, broadcasts=(other,), too_large=too_large)
        packs = builder.stages[own - 1].packs
        probe = plan.ProbeStored(step.how, side == 0, step.keys[side], other, is_packed=packs)
        return builder.add(self._stored_sides[own]._replace(feeds=(Feed(read),)), step, probe)


def _find_known_columns(step: steps.JoinStep) -> plan.KnownColumns:
    """Return () if the join needs no columns."""
    if step.blank_sides == (None, None):
        return ()
    from map_reduce.client.pipeline.planning.known_columns import find_columns

    return tuple(None if side is None else find_columns(side) for side in step.blank_sides)


def _has_columns_as_key(step: steps.JoinStep, side: int) -> bool:
    """Whether the items of a side are rows, and no function of the user gives their key."""
    from map_reduce.client.pipeline.planning.known_columns import find_columns

    return not callable(step.keys[side]) and bool(find_columns(step.inputs[side]))


def _key_for_join(step: steps.JoinStep, side: int) -> plan.KeyForJoin:
    """Of a side that can be missing, even the rows without a key show its columns."""
    how = step.how if step.blank_sides[side] is None else "outer"
    return plan.KeyForJoin(how, side == 0, step.keys[side])


def _side_to_broadcast(how: plan.JoinKind, sizes: list[float]) -> int | None:
    """Return the side of a join that is broadcast if it is small: 0 is the left, 1 the right.

    No task would know that an item of that side has matched nothing, so such items must not be in
    the result.
    """
    if how == "inner":
        return 0 if sizes[0] < sizes[1] else 1
    return {"outer": None, "right": 0}.get(how, 1)


def _if_broadcast(flow: Flow, stage: int) -> Flow:
    """Return the flow for the case that the output of this stage is broadcast."""
    inputs = (replace(f.input, broadcasts=(*f.input.broadcasts, stage)) for f in flow.feeds)
    return _with_inputs(flow, inputs)


def _unless_broadcast(flow: Flow, stage: int) -> Flow:
    """Return the flow for the case that the output of this stage is not broadcast."""
    return _with_inputs(flow, (replace(f.input, unless_broadcast=stage) for f in flow.feeds))


def _with_inputs(flow: Flow, inputs: Iterable[StageInput]) -> Flow:
    feeds = (Feed(new, feed.operations) for feed, new in zip(flow.feeds, inputs, strict=True))
    return flow._replace(feeds=tuple(feeds))
