"""Runs the attempts that masters send to this node."""
