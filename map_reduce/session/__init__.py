"""Connects a client to a cluster, or to its embedded node.

This package runs in the script and in commands. Start with ``cluster.py``. ``embedded.py`` runs the
embedded node, and ``tunnel.py`` connects through ssh.
"""
