"""Simulate the library's protocols under faults, on one thread and in virtual time.

One seed decides everything. The simulators run the production code unchanged, and replace only
threads, disks and the network. ``README.md`` says what each folder holds.
"""
