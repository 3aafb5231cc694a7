"""Sets up a cluster over ssh and shuts it down, for ``map-reduce up`` and ``down``.

Only ``agent.py`` runs on the hosts; the other modules run in the command's process. Start with
``up.py`` and ``down.py``, which call the agent's functions through ``ssh.py``. ``hosts.py`` and
``planning.py`` make the decisions, and have no side effects.
"""
