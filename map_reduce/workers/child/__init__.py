"""The code that runs in worker processes and in their fork server."""
