"""Connects a client with nodes: those of a cluster, or one in its own process."""
