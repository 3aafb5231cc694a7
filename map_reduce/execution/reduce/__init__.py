"""Groups the outputs of map tasks and calls the user's reduce function.

This package runs in worker processes. Start with ``reducer.py``, which gets its groups from
``mergers.py``.
"""
