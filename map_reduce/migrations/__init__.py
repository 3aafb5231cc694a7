"""Readers for the formats in which earlier releases stored data.

No other package knows an old format. Each module is imported only where its format is met, in the
script, a node or a worker, so a new installation never loads this package.
"""
