"""Finds the files that paths, patterns and addresses name. No other code lists folders for input.

- ``listing`` joins the files of all paths into one ``FileInput``.
- ``local_search`` and ``local_tables`` search this machine.
- ``addresses`` looks up remote files. For a pattern, ``store_search`` lists the folders of a store
  such as S3, and ``web_search`` follows the links that ``web_links`` reads from pages.
- All searches share the rules of ``patterns``, of ``table_folders`` and of ``table_logs``.
- ``pattern_choice`` skips the matches that are of another kind.
"""
