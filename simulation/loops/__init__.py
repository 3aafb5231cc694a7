"""Simulates loops: the real schedulers, lenders and queues, with simulated scripts and workers.

``python -m simulation.loops --help`` runs seeds. ``judge.py`` lists what is checked.
"""
