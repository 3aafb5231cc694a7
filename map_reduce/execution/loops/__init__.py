"""Runs the items of loops in a worker: in batches, or one by one in a lane with limits."""
