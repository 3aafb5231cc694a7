"""Plans a step with ``dedupe`` as shuffles around an ordinary stage of calls.

    items, stored with digests ──▶ the first of each digest ──▶ sort ──▶ calls
                 │                                                         │ results
                 └──────────────────▶ group by digest ◀────────────────────┘
                                             └──▶ sort ──▶ each item takes its copy

Both sorts are by position. The items' origins are restored after each sort, so that errors name the
correct input line.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.flows import Flow, StageBuilder, merge
from map_reduce.execution.pipeline import equal_items
from map_reduce.plan import plan

PlanSort = Callable[[steps.SortStep, Flow, plan.ItemKey], Flow]


def plan_deduplicated_calls(
    builder: StageBuilder, sort: PlanSort, step: steps.Step, call: plan.CallItems, flow: Flow
) -> Flow:
    """Add the stages for a step with ``dedupe``, and return the flow of its output."""
    helper = steps.SortStep(steps.DEDUPE, step.place, (), 0, reverse=False)

    def in_order(items: Flow, to_record: Callable[..., object]) -> Flow:
        records = builder.add(sort(helper, items, 0), helper, plan.MapItems(to_record))
        return builder.finish_stage(records, helper, plan.StoreAtOrigins(with_origins=True))

    if not flow.has_origins:
        # Store the items first, so that they have positions of their own.
        flow = builder.store(flow)
    digested = builder.finish_stage(
        builder.add(flow, helper, plan.DigestItems(call.columns)), helper, plan.StoreItems()
    )
    occurrences = builder.add(digested, helper, plan.NumberOccurrences())
    requests = in_order(
        builder.finish_stage(occurrences, helper, plan.FirstOfGroups()), equal_items.make_question
    )
    if call.batch_size:
        batches = builder.add(requests, helper, plan.MapBatches(plan.keep_batch, call.batch_size))
        joined = builder.add(batches, helper, plan.MapItems(equal_items.join_questions))
        requests = builder.store(joined)
    once = call_once(call, digested.feeds[0].input.stage)
    calls = builder.add(requests, step, once)
    results = builder.add_stage(calls, plan.StoreItems())
    has_default = plan.has_default(call)
    if call.batch_size:
        results = builder.add(results, helper, plan.FlatMapItems(equal_items.split_answers))
    # Use a partial only with a default, because it would change the cache keys of other steps.
    give = partial(equal_items.hand_out, has_default=True) if has_default else equal_items.hand_out
    hand_out = builder.label(plan.FlatMapItems(give), helper)
    handed = builder.finish_stage(
        merge(results, occurrences), helper, plan.CollectGroups((hand_out,))
    )
    records = in_order(handed, equal_items.drop_position)
    # Reuse the call's label, so that replaying a bad record calls the user's function.
    label = calls.feeds[0].operations[0].label
    take = replace(take_call_results(once), label=label)
    feed = replace(records.feeds[0], operations=(take,))
    return records._replace(feeds=(feed,), names=(f"copies for {step.name}",))


def take_call_results(call: plan.CallOnce) -> plan.FlatMapItems:
    """Return the operation that turns records with call results into the step's output items."""
    take = equal_items.TakeAnswer(call.step_method)
    if call.rule is None:
        return plan.FlatMapItems(take, label=call.label)
    return plan.TakeAnswers(take, call.rule, label=call.label)


def call_once(call: plan.CallItems, stage: int = 0) -> plan.CallOnce:
    """Return the operation that calls a step's function once per distinct item."""
    seeder = call.seeder if isinstance(call, plan.CallPlaced) else None
    method = "map_batches" if call.batch_size else call.method
    return plan.CallOnce(
        call.function, call.policy, "map", 0, call.rule, seeder, method, stage, label=call.label
    )
