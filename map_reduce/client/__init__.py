"""The part of the library that runs in the user's program and drives its jobs."""
