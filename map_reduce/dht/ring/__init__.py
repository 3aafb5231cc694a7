"""Implements the ring: Chord with Zave's corrections. A ring starts with one member.

Nodes run the protocol. Clients use this package only to look up and list members.

Read in this order::

    member.py           the protocol of one member: join, stabilize, rectify, leave, reunite
    successors.py       the rules of a successor list
    join.py             how a joining node finds its position
    lookup.py           the owner of an identifier; ``fingers.py`` has shortcuts for large rings
    failure_detector.py which members are suspected or dead
    view.py             the known members, spread by gossip; ``known_peers.py`` adds lost ones
    service.py          runs a member on a node
    placement.py        which members store a block
    survey.py           lists the members of a healthy ring; ``census.py`` handles broken rings
    invariants.py       the invariants that tests, simulators and ``map-reduce ring`` check
"""
