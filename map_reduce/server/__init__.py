"""Assembles a node from the packages below it, and runs it. Start with ``node.py``."""
