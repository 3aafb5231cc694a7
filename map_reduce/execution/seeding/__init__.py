"""Gives each call of a user's function its own random numbers, whichever worker makes the call.

Start with ``seeders.py``. An item's numbers follow from its *seed path* (``plan/places.py``).
"""
