"""Expands paths, patterns and URLs into files. No other code lists folders for input.

This package runs in the script. Start with ``listing.py``, which collects the files of all paths in
one ``FileInput``.

- ``search.py`` finds the files of one pattern or folder, by the rules in ``patterns.py``,
  ``saved_folders.py``, ``table_folders.py`` and ``table_logs.py``.
- It lists folders through ``local_search.py`` on this machine, ``store_search.py`` in a store such
  as S3, and ``web_search.py``, which follows the links that ``web_links.py`` extracts from pages.
- ``urls.py`` looks up remote files, and chooses how to search for them.
- ``match_filter.py`` skips the matches that have a different format.
"""
