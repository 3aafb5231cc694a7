"""Readers for the formats in which earlier releases stored data.

Each module is imported only where its format is met, in the script, a node or a worker, so a new
installation never loads this package. ``pyproject.toml`` lists the modules that can import it.

Paid results. These modules are used only for a cache key with files whose names have no
``NEW_RESULTS_MARK`` (``messages/entry_names.py``):

======================  ==============  ===========================================================
module                  releases        format
======================  ==============  ===========================================================
``journals.py``         0.3.0 to 0.5.0  journals instead of result files, and results without ids
``batches.py``          0.3.0           results of batches that were split by position
``item_digests.py``     up to 0.7.0     the former digests of items, including the next two kinds
``decimal_scales.py``   up to 0.5.0     Decimals that were read from files without type metadata
``forwarded_items.py``  up to 0.5.0     items whose classes were forwarded without their methods
======================  ==============  ===========================================================

Other data:

======================  ==============  ===========================================================
``datasets.py``         up to 0.3.0     datasets without a list of their blocks
``deployments.py``      up to 0.10.0    hosts of ``up`` without the names of their folders
======================  ==============  ===========================================================

Other old data needs no migration. Records, job state, history entries and cache notes have defaults
for their newer fields, and keep the positions of unused ones. The remaining differences are covered
by rules that the current formats need too:

- ``dht/records/record.py`` encodes a birth certificate without ``first`` as 0.1.0 did.
- ``client/cache/call_keys.py`` searches the numbered keys, which 0.3.0 used for more functions.
- ``pickling/unlisted_tokens.py`` matches the tokens that were not stored with a call result.
- ``scheduling/history/entries.py`` redacts secrets both when it writes and when it reads an entry.
"""
