"""Reproduce the figures of the Chord papers with this library's own code.

Each claim has one module with a function from sizes and a seed to a table::

    table.py        rows, as text for people and as CSV for plots
    counting.py     counts the cost of one lookup: members asked, and failed requests
    static_ring.py  a large ring whose members only answer
    paths.py        how many members a lookup asks, compared with log2 N / 2
    views.py        the same, and memory, if members know all others
    load.py         keys by node: hashing alone, virtual nodes, power of d choices
    failures.py     half of the ring dies at once: lookups, lost keys, time until it is whole
    churn.py        lookups while members come and go
    upkeep.py       messages and bytes that maintenance costs
    size.py         events per second, and memory, of the simulator itself

``python -m simulation.figures CLAIM`` prints them. ``docs/internals/chord-figures.md`` compares the
results with the papers.
"""
