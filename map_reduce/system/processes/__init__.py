"""Starts, monitors and terminates worker processes.

Nodes and their workers use this package. Start with ``posix.py``; ``windows.py`` has the same
functions.

A worker process leads a *group* of all the processes that it starts: a process group on POSIX, a
job object on Windows. The group is killed as a whole, at the latest when the parent exits for any
reason. Parent and worker communicate over a socket pair, and the worker's output goes to files.

A script imports this package before it starts its workers, so keep its imports few.
"""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from map_reduce.system.processes import windows as _system
else:
    from map_reduce.system.processes import posix as _system

HAS_FORK_SERVER = sys.platform == "linux"
"""Whether workers can be forked from a fork server, which is only the case on Linux.

Elsewhere, fork without exec is unreliable. On macOS, system libraries start their own threads.
"""

# Used by the parent process
ChildProcess = _system.ChildProcess
Lifeline = _system.Lifeline
socket_pair = _system.socket_pair
describe_status = _system.describe_status
was_killed = _system.was_killed

# Used by the worker process
join_parent = _system.join_parent
exit_with_parent = _system.exit_with_parent
in_parents_folder = _system.in_parents_folder
enter_parents_folder = _system.enter_parents_folder
kill_own_group = _system.kill_own_group
limit_resources = _system.limit_resources
lower_priority = _system.lower_priority
count_children = _system.count_children
socket_identity = _system.socket_identity
receive_with_descriptors = _system.receive_with_descriptors
create_shared_memory = _system.create_shared_memory

# The worker's output files
create_output = _system.create_output
open_output = _system.open_output
read_output = _system.read_output
free_output = _system.free_output
open_untrusted = _system.open_untrusted
set_append_mode = _system.set_append_mode

# Polling and clocks
new_poller = _system.new_poller
READABLE = _system.READABLE
WRITABLE = _system.WRITABLE
Wakeup = _system.Wakeup
awake_s = _system.awake_s

# State of the current process
at_fork = _system.at_fork
initial_environment = _system.initial_environment
apply_time_zone = _system.apply_time_zone
read_umask = _system.read_umask
library_folders = _system.library_folders
OPEN_FILES_MAX = _system.OPEN_FILES_MAX
open_files_limits = _system.open_files_limits
raise_open_files_limit = _system.raise_open_files_limit
