"""The former location of ``client/loops/`` and ``client/executors/``. It has no code of its own.

Type checkers cannot read the table in ``_legacy.py``, so the stubs here give them the two paths
that the manual of 0.7.0 has named.
"""

from map_reduce._legacy import serve_former_names

serve_former_names(__name__)
