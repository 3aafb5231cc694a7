"""A chaos test that kills, stops and cancels real scripts while they run loops on a real ring.

Nothing is simulated here, so a seed reproduces the plans but not their timing. ``plan.py``
generates the plans for a round, ``script.py`` is the program that each script runs, ``run.py``
starts the scripts and injects the faults, and ``judge.py`` checks the resulting logs.
"""
