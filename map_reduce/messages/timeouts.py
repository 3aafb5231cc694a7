"""All times after which a node, a master or a client counts as dead, with their reasons.

A dead process looks like one that is frozen, busy or cut off. So the more a wrong decision costs,
the longer it waits, and different nodes can decide differently:

    declared dead         by                      after                     if it was alive
    --------              --                      -----                     ---------------
    member of the ring    its neighbours          DEAD_AFTER_S (refused)    it has to join again,
                                                  SILENT_AFTER_S (silent)   and blocks are copied
    a member, by itself   itself                  ISOLATED_FACTOR           it serves nothing
    attempts of a node    masters of their jobs   TASKS_SILENT_S            tasks run twice
                                                  TASK_UNLISTED_S
    member of a record    the record's other      RECORD_MOVE_AFTER_S       a needless change of
                          members                                           members
    master of a job       watchers of the job     LEASE_S (silent)          a needless takeover:
                                                  at once (refused)         only one can write
    a job, by nodes       nodes with its tasks    JOB_UNKNOWN_S             its tasks run again
                          whose master is slow    SLOW_S_MAX
    a job, by its client  the client              JOB_LOST_S                an error; it goes on
                          that is cut off         CUT_OFF_S_MAX
    a cluster             a client                CLUSTER_SILENT_S          an error; trying again
                          whose nodes are slow    SLOW_S_MAX                helps
    script of a loop      nodes with its tasks    SCRIPT_ABSENT_S (closed)  its running calls are
                                                  CUT_OFF_S_MAX (silent)    repeated
    a waiting client      the node it asked       SIGN_OF_LIFE_S            it asks again

These times hold for nodes that are not overloaded. A wrong decision adds work, which could cause
the next one, so leases and the patience with silent nodes grow when they have proved too short.

``dht/ring/failure_detector.py`` explains how the times of the ring work together. Four of the times
are defaults of settings in ``server/configs.py``.
"""

from __future__ import annotations

DEAD_AFTER_S = 5.0
"""Seconds of refused connections (``MR_DEAD_AFTER``). No process listens there, so it has ended or
is restarting; a restart takes less time."""

SILENT_AFTER_S = 20.0
"""Seconds of silence (``MR_SILENT_AFTER``). A process that was stopped or swapped out, or a network
switch that restarts, is mostly back by then. Meanwhile other nodes serve copies of its blocks."""

SILENCE_S_PER_LOG10 = 10.0
"""Times log10 N, if that is longer: a rumour takes this long to reach all members, and in a larger
ring more members fail at the same time."""

FAILURES_MIN = 3
"""Consecutive requests that must fail, because one or two can be lost by chance."""

CONFIRMATIONS = 2
"""Number of other members that must also fail to reach a member before it is dead, if the ring has
that many."""

UNCONFIRMED_FACTOR = 6.0
"""While no other member can confirm a silence, it must last this many times longer."""

ISOLATED_FACTOR = 2.0
"""Times ``DEAD_AFTER_S``: a member that hears from no other member for so long stops serving. The
others take at least as long to replace it."""

ILL_HEALTH_MAX = 8
"""Limit of Lifeguard's local health multiplier: a member that runs late waits up to nine times as
long."""

CLEAN_ROUNDS = 3
"""Rounds without a pause of its own after which a member can declare others dead again."""

PAUSE_S_MIN = 2.0
"""The lower limit of :func:`pause_s_max`."""

TASKS_SILENT_S = 10.0
"""Seconds without a sign of life after which a master gives a node's attempts to others. Half of
``SILENT_AFTER_S``, because running a task twice costs less than removing a member from the ring."""

TASKS_SILENT_TIMES_MAX = 16
"""If such a node was only slow, the master waits longer from then on, up to this multiple."""

ALLOWANCE_LEASE_S = TASKS_SILENT_S / 2
"""An attempt begins no call if its master has not renewed its share of a job's concurrency and rate
for so long. That is longer than a takeover, and ends before the master gives the attempt up."""

ALLOWANCE_RENEWAL_S = 1.0

ALLOWANCE_TRANSIT_S = 1.0
"""A master allows this time for an order's way to an attempt, before it reuses its share."""

TASK_UNLISTED_S = 600.0
"""How long a live node can leave an attempt that it was given out of its reports: it has other
work, and begins the attempt later."""

ITSELF_S_MAX = 4.0
"""Limit for a node's answer to itself: a busy node answers late, a frozen one not at all."""

NO_NODE_S_MAX = 30.0
"""A job fails after this time in which no node accepted its tasks, or none could read its input."""

RECORD_MOVE_AFTER_S = 30.0
"""Seconds (``MR_RECORD_MOVE_AFTER``). The ring has declared the member dead by then, and a node
that restarts is back, with its records."""

RECORD_PAUSE_S_MAX = 10.0
"""A node that reached no other node for longer was stopped itself, so it starts to count the
others' silence again."""

LEASE_S = 1.5
"""Seconds of silence after which a watcher takes over (``MR_LEASE``). This is short because the job
stands still meanwhile. A mistake is harmless, because the record lets only one master write."""

LEASE_TIMES_MAX = 20
"""Longest lease of a node that has many masters or runs late, as a multiple of ``LEASE_S``."""

STRETCHED_LEASE_TIMES_MAX = 200
"""The same for a job whose masters have shown that they need longer
(``scheduling/master/leases.py``). With the defaults that is half of ``SLOW_S_MAX``, so its client
outwaits a frozen master."""

RENEWALS_PER_LEASE = 3
"""Two of them can be late or lost."""

RENEWALS_PER_S_MAX = 20.0
"""Limit for all masters of a node together; with more masters, leases are longer
(``scheduling/effects.py``)."""

TAKEOVER_STAGGER_S = 0.3
"""Pause between the attempts of two watchers to take over: longer than a takeover's first write
usually takes."""

INQUIRE_S = 2.0
"""After this silence of a master, and then at this interval, nodes with its tasks ask other nodes
for the present master: a takeover is finished by then."""

JOB_UNKNOWN_S = 30.0
"""If no node has known a job for this long, nodes delete its tasks and outputs. A majority of its
record's members can restart in that time."""

JOB_LOST_S = 15.0
"""A client gives up a job after this time in which all nodes refused connections, or none knew the
job. If a job's master dies, other nodes still know the job."""

CLUSTER_SILENT_S = 30.0
"""A client waits so long for its first answer, and later for nodes that neither accept nor refuse
connections."""

SLOW_S_MAX = 600.0
"""A client that has reached its cluster waits so long for nodes that accept connections, but do not
answer in time. They still have their jobs, and an overload can last for minutes."""

GREETING_S_MAX = 10.0
"""How long the two ends of a new connection can take to greet. On an overloaded machine this takes
seconds, and a greeting that is given up has to be paid for again."""

CUT_OFF_S_MAX = 1800.0
"""A client with a running job waits so long for its own network. The time in which its machine
sleeps does not count. A node waits as long for a silent script whose connection is open, and a run
for its last GPU node, whose machine may be rebooting."""

SCRIPT_ABSENT_S = 15.0
"""A node frees what a loop has there if its script has had no connection to it for this long. That
is longer than a request for news is held, and than the lease of an allowance."""

SIGN_OF_LIFE_S = 1.0
"""While a node holds a client's request, it checks at this interval whether the client is still
there, and sends it a sign of life. The node may be silent for this time plus the client's timeout:
with the defaults, as long as a master."""

ACCEPT_S_MAX = 60.0
"""How long a client waits for a new job's master while a majority of the record's members is
there."""

SHOWN_S_MAX = 10.0
"""A script describes its jobs each second while a page about them is open. If the description is
older, the script has died or is frozen."""


def pause_s_max(interval_s: float, timeout_s: float) -> float:
    """Return the longest normal pause. After a longer one a member was stopped itself, so it does
    not count that time as the others' silence.

    Normally a member pauses for at most one maintenance interval and one timeout.
    """
    return max(PAUSE_S_MIN, 2 * (interval_s + timeout_s))
