"""Gives each step the name from which its random numbers are derived."""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.steps import Step
from map_reduce.errors import ConfigError
from map_reduce.job import Options
from map_reduce.pickling import generators
from map_reduce.plan.places import digest_string
from map_reduce.plan.plan import ItemOperation


def name_steps(ordered: list[Step]) -> dict[Step, str]:
    """Give each step a name for seeding.

    As far as possible, the name depends only on the preceding steps, so that a step draws the same
    numbers for every action. Steps with the same lineage are numbered, so that their numbers
    differ. The steps before and after a limit that replaces a job are named as in two jobs.
    """
    lineages: dict[Step, str] = {}
    earlier_jobs: dict[Step, int] = {}
    names = {}
    sample_names: dict[ItemOperation, str] = {}
    uses = Counter[tuple[str, int]]()
    for step in ordered:
        earlier_jobs[step] = max(map(earlier_jobs.__getitem__, step.inputs), default=0)
        earlier_jobs[step] += steps.replaces_job(step)
        if step.name == steps.HELPER:
            # This helper only drops unused columns, which must not change any random numbers.
            lineages[step], names[step] = lineages[step.inputs[0]], ""
            continue
        parts = step.name, *map(lineages.__getitem__, step.inputs)
        # Ignore the name of a read step, because it contains file paths.
        is_read = isinstance(step, steps.ReadStep) or steps.replaces_job(step)
        lineage = digest_string("" if is_read else " ".join(parts)).hex()
        lineages[step] = lineage
        uses[lineage, earlier_jobs[step]] += 1
        names[step] = step.fixed_seed_name or f"{lineage}-{uses[lineage, earlier_jobs[step]]}"
        if isinstance(step, steps.SampleStep) and not step.has_seed:
            # ``named_columns.py`` copies a sample for each step that reads its lines as rows. The
            # copies have the same operation, which has a random seed.
            names[step] = sample_names.setdefault(step.operation, names[step])
    return names


def keep_seed_names(last: Step, options: Options) -> Step:
    """Return an equivalent step, before which each step has the name of its first run.

    Otherwise a similar step or a limit in another branch would change a step's random numbers.

    Raises:
        ConfigError: a step that draws random numbers cannot keep its name.
    """
    seed = options.seed
    assert seed is not None
    ordered = steps.topological_order(last)
    names = name_steps(ordered)
    renamed = [step for step in ordered if step.seed_names.get(seed, names[step]) != names[step]]
    fixed = {}
    for step in _list_drawing_steps(renamed, ordered):
        if not (options.cache and steps.is_call_without_version(step)):
            fixed[step] = step.seed_names[seed]
        # The name is part of the keys of paid results, which must not change.
        elif generators.is_used_by(step.function):
            raise ConfigError(
                f"{step.name} at {step.place} would get other random numbers than in an earlier "
                "action, because of a similar step or a limit in another branch. Add persist() "
                "after the step"
            )
    kept = set(fixed.values())
    for step in ordered:
        is_paid = options.cache and steps.is_call_without_version(step)
        if names[step] in kept and seed not in step.seed_names and not is_paid:
            # A new step must not get the same numbers as the step that keeps this name.
            fixed[step] = f"{names[step]}-other"
    new: dict[Step, Step] = {}
    for step in ordered:
        step.seed_names.setdefault(seed, fixed.get(step, names[step]))
        if fixed:
            inputs = tuple(new[earlier] for earlier in step.inputs)
            new[step] = replace(step, inputs=inputs, fixed_seed_name=fixed.get(step, ""))
    return new.get(last, last)


def _list_drawing_steps(candidates: list[Step], ordered: list[Step]) -> list[Step]:
    """Return the candidates whose results can depend on their names."""
    if not candidates:
        return []
    # Imported lazily, because a sample without a seed does not need it.
    from map_reduce.client.pipeline.planning.seed_analysis import SeedAnalysis

    harmless = SeedAnalysis(ordered).harmless
    return [
        step
        for step in candidates
        if step not in harmless or (isinstance(step, steps.SampleStep) and not step.has_seed)
    ]
