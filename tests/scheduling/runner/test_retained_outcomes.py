"""The outcomes and partial outputs that a node retains for a job's next master."""

import random

import msgspec
from msgspec.structs import replace

from map_reduce.messages import (
    AttemptId,
    CheckWork,
    Counts,
    KeptOutput,
    MapOutput,
    OutputPart,
    StartAttempt,
)
from map_reduce.messages.work import PartSpan
from map_reduce.scheduling.runner import retained_outcomes
from map_reduce.scheduling.runner.retained_outcomes import NO_FUNCTIONS, RetainedOutcomes
from map_reduce.scheduling.runner.retained_outputs import RetainedPartialOutputs


def test_newest_outcomes_are_retained_up_to_byte_limit(monkeypatch):
    outcome = MapOutput("name", (1, 2), Counts())
    monkeypatch.setattr(
        retained_outcomes, "KEPT_BYTES_MAX", 4 * len(msgspec.msgpack.encode(outcome))
    )
    rng, retained, model = random.Random(0), RetainedOutcomes(), []
    for task in range(300):
        job_id = rng.choice("ab")
        order = StartAttempt(AttemptId(job_id, "map", task, 0), 1, None, "code", "work", None, True)
        of_job = [entry for entry in model if entry[0].attempt.job_id == job_id]
        action = rng.choice(["keep"] * 6 + ["take", "forget"])
        if action == "keep":
            retained.keep(order, task, outcome)
            bare = replace(order, work=CheckWork(), functions=NO_FUNCTIONS)
            model = [*model, (bare, task, outcome)][-4:]
        else:
            if action == "take":
                assert retained.take(job_id) == of_job
            else:
                retained.forget(job_id)
            model = [entry for entry in model if entry not in of_job]
        assert len(retained) == len(model)
        assert all(entry[0].attempt in retained for entry in model)


def partial_output(first):
    part = OutputPart(2, b"", None, span=PartSpan(0, first, first + 2))
    return MapOutput("", (), Counts(), kept=KeptOutput(part))


def test_partial_outputs_are_listed_without_gaps_until_current_master_confirms_them():
    outputs = tuple(map(partial_output, range(10, 20, 2)))
    retained = RetainedPartialOutputs(10)
    for index, contiguous in (2, 0), (0, 1), (3, 1), (1, 4), (4, 5):
        retained.add(outputs[index])
        assert retained.list_unacknowledged(1) == outputs[:contiguous]
    for index in (2, 0):
        retained.confirm(1, outputs[index])
        assert retained.list_unacknowledged(1) == outputs[3:]
    assert retained.list_unacknowledged(2) == outputs
    retained.confirm(2, outputs[0])
    retained.confirm(1, outputs[4])
    assert retained.list_unacknowledged(2) == outputs[1:]
