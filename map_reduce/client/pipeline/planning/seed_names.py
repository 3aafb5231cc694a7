"""Gives each step the name from which its random numbers are derived."""

from __future__ import annotations

from collections import Counter

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.steps import Step
from map_reduce.plan.places import digest_string
from map_reduce.plan.plan import ItemOperation
from map_reduce.util.user_warnings import warn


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
        names[step] = f"{lineage}-{uses[lineage, earlier_jobs[step]]}"
        if isinstance(step, steps.SampleStep) and not step.has_seed:
            # ``named_columns.py`` copies a sample for each step that reads its lines as rows. The
            # copies have the same operation, which has a random seed.
            names[step] = sample_names.setdefault(step.operation, names[step])
    return names


def warn_of_changed_seeds(last: Step, seed: int) -> None:
    """Warn if a step can draw other random numbers than in its first run with this seed."""
    ordered = steps.topological_order(last)
    names = name_steps(ordered)
    renamed = [
        step for step in ordered if step.seed_names.setdefault(seed, names[step]) != names[step]
    ]
    if not renamed:
        return
    # Imported lazily, because a sample without a seed does not need it.
    from map_reduce.client.pipeline.planning.seed_analysis import SeedAnalysis

    harmless = SeedAnalysis(ordered).harmless
    for step in renamed:
        if step not in harmless or (isinstance(step, steps.SampleStep) and not step.has_seed):
            warn(
                f"{step.name} at {step.place} gets other random numbers than in an earlier action, "
                "because they depend on a similar step or a limit in another branch. If the step "
                "draws random numbers, add persist() after it",
                subject="changed random numbers",
            )
            return
