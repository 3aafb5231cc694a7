# Type checkers cannot read the table of moved modules in ``_legacy.py``. These stubs give them the
# two former paths that the manual has named.
