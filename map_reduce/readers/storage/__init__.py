"""Opens local, remote and compressed files as byte streams.

The script and the workers both run this package. Start with ``local.py`` or ``remote.py``.
``store.py`` sends the requests for a URL through fsspec.
"""
