from map_reduce.client.executors.pool import *  # noqa: F403
