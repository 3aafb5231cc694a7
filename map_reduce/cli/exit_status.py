"""The exit statuses that all commands share.

The statuses 3 to 7 stand for problems of a cluster (``client/cluster/ring_report.py``).
"""

EXIT_FAILED = 1
"""The command failed, or the reader of its output stopped reading."""

EXIT_USAGE = 2
"""There is a mistake on the command line or in a setting."""

EXIT_INTERRUPTED = 130
"""The user pressed Ctrl-C."""
