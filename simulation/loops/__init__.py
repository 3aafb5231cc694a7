"""A deterministic simulator of loops, in one thread and in virtual time.

It runs the real schedulers, lenders and slot queues with simulated scripts and workers. Start with
``judge.py``, which lists the rules that are checked. See ``python -m simulation.loops --help`` for
how to run seeds.
"""
