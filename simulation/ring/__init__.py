"""Simulate a ring alone: joins, lookups, faults, and the invariants that must survive them."""
