"""The exit statuses that all commands share.

The statuses 3 to 7 indicate problems with a cluster (``client/cluster/ring_report.py``).
"""

EXIT_FAILED = 1
"""Exit status if the command failed, or if the reader of its output closed the pipe."""

EXIT_USAGE = 2
"""Exit status for an invalid command line or setting."""

EXIT_INTERRUPTED = 130
"""Exit status if the user pressed Ctrl-C."""
