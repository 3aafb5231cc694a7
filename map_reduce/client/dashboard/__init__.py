"""A web page about jobs and the ring."""
