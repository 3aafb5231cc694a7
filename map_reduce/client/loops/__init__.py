"""Implements the script's side of loops: ``server.map``, and the runs that executors use.

This package runs in the script. Start with ``server_map.py``, then read ``map_loop.py`` and
``run.py``. ``driver.py`` drives the scheduler in ``scheduling/loops/``. The workers' side is
``execution/loops/``.
"""
