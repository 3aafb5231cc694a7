from call_result_files import add, folder, no_delayed_sync, put, store  # noqa: F401
from fake_processes import sandbox  # noqa: F401
