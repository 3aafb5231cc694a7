"""Adds invariant checks, more faults, mutants and a command line to the job simulator.

The simulator itself is in ``map_reduce/testing/virtual_cluster``, and runs all nodes in one thread.
Start with ``run.py``, and see ``python -m simulation.jobs --help`` for how to run seeds.
"""
