"""Serves the web dashboard, which shows the jobs and the ring.

This package runs in the script, or in ``map-reduce dashboard``. Start with ``serving.py``.
``server.py`` is the HTTP server, and ``views.py`` builds the JSON for the files in ``page/``.
"""
