from databases import database_servers, db  # noqa: F401  # fixtures
from shared_servers import inline_server, printed, server, worker_server  # noqa: F401  # fixtures
