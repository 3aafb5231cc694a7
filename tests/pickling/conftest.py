from fake_processes import sandbox  # noqa: F401
