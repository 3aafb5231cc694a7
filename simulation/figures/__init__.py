"""Repeats the experiments of the Chord papers with this library's code, in a single process.

The first three modules below are helpers. Each of the others tests one claim, with a function that
takes ring sizes and a seed, and returns a table::

    table.py        formats results as text, or as CSV for plotting
    counting.py     counts the responses and timeouts of a lookup
    static_ring.py  a large ring whose members respond to requests but run no maintenance
    paths.py        the path length of lookups, compared with log2 N / 2
    views.py        path length and memory if each member knows all others
    load.py         keys per node with plain hashing, virtual nodes, and the power of d choices
    failures.py     lookups, lost keys and recovery time after half of the ring fails
    churn.py        lookups while members join and crash
    upkeep.py       the messages and bytes that maintenance costs
    size.py         the throughput and memory of the simulator itself

``python -m simulation.figures CLAIM`` prints a table. ``docs/internals/chord-figures.md`` compares
the results with the papers.
"""
