"""Runs the items of loops: in batches, or one by one in a call stream.

This package runs in worker processes. Start with ``batch.py`` or ``call_stream.py``. The script's
side is ``client/loops/``.
"""
