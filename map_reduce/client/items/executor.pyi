from map_reduce.client.executors.executor import *  # noqa: F403
