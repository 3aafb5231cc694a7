"""Simulates a loop: the real schedulers of ``map_reduce/loops`` with simulated nodes.

``python -m simulation.loops --help`` runs seeds. ``run.py`` lists what is checked.
"""
