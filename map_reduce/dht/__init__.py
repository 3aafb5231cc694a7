"""The distributed hash table: the Chord ring, its transport and its two stores.

Nodes run all of this package. Clients use it to send requests and to access stored data. Read
``transport/`` first, then ``ring/``, and then the stores: ``blocks/`` for immutable data, and
``records/`` for small mutable values.
"""
