"""Keeps the outputs of map tasks for later runs: in the user's cache folder, or in the ring."""
