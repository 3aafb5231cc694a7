"""Real scripts that run loops on a ring of real processes, and are killed, stopped or cancelled.

Nothing is simulated here, so a seed repeats the plans, but not the run. ``plan.py`` draws the
scripts of a round, ``script.py`` is their program, ``run.py`` starts them and injects the faults,
and ``judge.py`` checks the logs that they and their calls have written.
"""
