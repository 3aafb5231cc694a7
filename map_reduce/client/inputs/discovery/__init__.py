"""Finds the files that paths, patterns and addresses name. No other code lists folders for input.

- ``listing`` joins the files of all paths into one ``FileInput``.
- ``search`` finds those of one pattern or folder, by the rules of ``patterns``, ``saved_folders``,
  ``table_folders`` and ``table_logs``.
- It lists folders through ``local_search`` on this machine, ``store_search`` in a store such as S3,
  and ``web_search``, which follows the links that ``web_links`` reads from pages.
- ``addresses`` looks up remote files, and chooses their search.
- ``pattern_choice`` skips the matches that are of another kind.
"""
