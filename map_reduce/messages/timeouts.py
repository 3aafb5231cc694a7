"""Defines and explains all timeouts after which a node, master or client is considered dead.

A dead process is indistinguishable from one that is frozen, busy or cut off. So the more a false
positive costs, the longer the timeout is, and different nodes can reach different conclusions:

    declared dead         by                      after                     cost if it was alive
    -------------         --                      -----                     --------------------
    a ring member         its neighbours          DEAD_AFTER_S (refused)    it has to rejoin, and
                                                  SILENT_AFTER_S (silent)   blocks are copied
    an isolated member    itself                  ISOLATED_FACTOR           it stops serving
    a node's attempts     their jobs' masters     TASKS_SILENT_S            tasks run twice
                                                  TASK_UNLISTED_S
    a record's member     the record's other      RECORD_MOVE_AFTER_S       a needless change of
                          members                                           members
    a job's master        the job's watchers      LEASE_S (silent)          a needless takeover;
                                                  immediately (refused)     only one can write
    a job                 nodes with its tasks    JOB_UNKNOWN_S             its tasks run again
                          (its master is slow)    SLOW_S_MAX
    a job                 its client              JOB_LOST_S                an error, but the job
                          (client is cut off)     CUT_OFF_S_MAX             keeps running
    a cluster             a client                CLUSTER_SILENT_S          an error; retrying
                          (the nodes are slow)    SLOW_S_MAX                helps
    a loop's script       nodes with its tasks    SCRIPT_ABSENT_S (closed)  its running calls are
                                                  CUT_OFF_S_MAX (silent)    repeated
    a waiting client      the node it polls       HOLD_HEARTBEAT_S            it polls again

These timeouts apply to nodes that are not overloaded. A false positive adds work, which could cause
the next one, so leases and the timeouts for unresponsive nodes grow when they have proved too
short.

``dht/ring/failure_detector.py`` explains how the ring's timeouts interact. Four of the timeouts are
the defaults of settings in ``server/configs.py``.
"""

from __future__ import annotations

DEAD_AFTER_S = 5.0
"""Seconds of refused connections after which a member is declared dead (``MR_DEAD_AFTER``).

No process is listening, so the node has exited or is restarting, and a restart takes less time than
this.
"""

SILENT_AFTER_S = 20.0
"""Seconds without a response after which a member is declared dead (``MR_SILENT_AFTER``).

A suspended or swapped-out process, or a rebooting network switch, is usually back by then. In the
meantime, other nodes serve copies of the member's blocks.
"""

SILENCE_S_PER_LOG10 = 10.0
"""Scales the silence timeout with the ring's size: it is at least this value times log10 N.

Gossip takes that long to reach all members, and in a larger ring more members fail at the same
time.
"""

FAILURES_MIN = 3
"""Number of consecutive requests that must fail before a member is declared dead.

One or two requests can be lost by chance.
"""

CONFIRMATIONS = 2
"""Number of other members that must confirm a failure before a member is declared dead.

Fewer suffice if the ring does not have that many.
"""

UNCONFIRMED_FACTOR = 6.0
"""Factor by which the timeout grows while no other member can confirm a failure."""

ISOLATED_FACTOR = 2.0
"""Multiple of ``DEAD_AFTER_S`` after which a member that hears from no peer stops serving.

The other members take at least this long to replace it.
"""

HEALTH_MULTIPLIER_MAX = 8
"""Maximum of Lifeguard's local health multiplier.

A member that is lagging waits up to nine times as long before it declares others dead.
"""

CLEAN_ROUNDS = 3
"""Number of rounds without a pause before a paused member may declare others dead again."""

PAUSE_S_MIN = 2.0
"""The lower limit of :func:`pause_s_max`."""

TASKS_SILENT_S = 10.0
"""Seconds without a heartbeat after which a master reassigns a node's attempts.

This is half of ``SILENT_AFTER_S``, because running a task twice costs less than removing a member
from the ring.
"""

TASKS_SILENT_TIMES_MAX = 16
"""Maximum factor by which a master extends ``TASKS_SILENT_S`` for a node.

The timeout is extended if a silent node turns out to be slow rather than dead.
"""

QUOTA_LEASE_S = TASKS_SILENT_S / 2
"""Duration of a call quota's lease. An attempt starts no calls after its lease has expired.

The lease is longer than a takeover, but expires before the master abandons the attempt.
"""

QUOTA_RENEWAL_S = 1.0
"""Interval at which a master renews an attempt's call quota."""

QUOTA_TRANSIT_S = 1.0
"""Maximum time that a quota change is assumed to take to reach an attempt.

The master waits this long before it reassigns the freed quota.
"""

TASK_UNLISTED_S = 600.0
"""Time for which a live node may omit an assigned attempt from its heartbeats.

This happens if the node has other work, and starts the attempt later.
"""

SELF_REQUEST_TIMEOUT_S = 4.0
"""Timeout for a node's request to itself. A busy node responds late, a frozen one never."""

NO_NODE_S_MAX = 30.0
"""Time after which a job fails if no node accepts its tasks or can read its input."""

RECORD_MOVE_AFTER_S = 30.0
"""Seconds after which a record replaces an unreachable member (``MR_RECORD_MOVE_AFTER``).

By then the ring has declared the member dead, and a node that was only restarting is back with its
records.
"""

RECORD_PAUSE_S_MAX = 10.0
"""Time without reaching any peer after which a node assumes that it was suspended itself.

It then restarts the timers that measure how long other nodes have been unreachable.
"""

LEASE_S = 1.5
"""Seconds without a response from a master after which a watcher takes over (``MR_LEASE``).

This is short because the job is stalled in the meantime. A false positive is harmless, because the
record lets only one master write.
"""

LEASE_TIMES_MAX = 20
"""Maximum lease of a node that has many masters or is lagging, as a multiple of ``LEASE_S``."""

STRETCHED_LEASE_TIMES_MAX = 200
"""Maximum stretched lease of a single job, as a multiple of ``LEASE_S``.

See ``scheduling/master/leases.py``. With the defaults this is half of ``SLOW_S_MAX``, so a client
waits long enough for a frozen master to be replaced.
"""

RENEWALS_PER_LEASE = 3
"""Number of renewals per lease period, so that two of them can be late or lost."""

RENEWALS_PER_S_MAX = 20.0
"""Maximum number of lease renewals per second for all masters of a node together.

With more masters, leases get longer (``scheduling/master/leases.py``).
"""

TAKEOVER_STAGGER_S = 0.3
"""Delay between two watchers' tries to take over a job.

It is longer than the first write of a takeover usually takes.
"""

MASTER_LOOKUP_INTERVAL_S = 2.0
"""Interval at which a node asks for a job's current master while the known one is unresponsive.

A takeover is complete within this time.
"""

JOB_UNKNOWN_S = 30.0
"""Time after which nodes delete the tasks and outputs of a job that no node knows.

It is long enough for a majority of the members of the job's record to restart.
"""

JOB_LOST_S = 15.0
"""Time after which a client abandons a job if all nodes refuse connections or none knows it.

A dead master alone does not trigger this, because other nodes still know the job.
"""

CLUSTER_SILENT_S = 30.0
"""Time that a client waits for its first response from a cluster.

Later, the same timeout applies to nodes that neither accept nor refuse connections.
"""

SLOW_S_MAX = 600.0
"""Time that a connected client waits for nodes that accept connections but respond too slowly.

Such nodes still have their jobs, and an overload can last for minutes.
"""

HANDSHAKE_TIMEOUT_S = 10.0
"""Timeout for the handshake of a new connection.

On an overloaded machine a handshake takes seconds, and an aborted one has to be repeated from the
start.
"""

CUT_OFF_S_MAX = 1800.0
"""Time that a client with a running job waits for its own network to come back.

Time during which its machine is asleep does not count. A node waits equally long for an
unresponsive script whose connection is still open, and a run waits equally long for its last GPU
node, which may be rebooting.
"""

SCRIPT_ABSENT_S = 15.0
"""Time after which a node frees a loop's resources if the script has no connection to it.

It is longer than both the hold time of a long poll and the lease of a call quota.
"""

HOLD_HEARTBEAT_S = 1.0
"""Interval at which a node sends heartbeats to a client whose request it is holding.

The node also checks each time whether the client is still connected. The client tolerates silence
for this interval plus its own timeout. By default, the sum equals a master's lease.
"""

ACCEPT_S_MAX = 60.0
"""Time that a client waits for a new job's master while the job's record has a majority."""

STATUS_STALE_S = 10.0
"""Age at which a script's published job status is considered stale.

A script publishes its status every second while a page that shows it is open. An older status means
that the script has died or is frozen.
"""


def pause_s_max(interval_s: float, timeout_s: float) -> float:
    """Return the longest pause between a member's maintenance rounds that counts as normal.

    A member normally pauses for at most one maintenance interval plus one timeout. After a longer
    pause it must have been suspended itself, so it does not count that time against other members.
    """
    return max(PAUSE_S_MIN, 2 * (interval_s + timeout_s))
