"""Sets up a cluster over ssh, and takes it down: ``map-reduce up`` and ``down``.

``hosts.py`` and ``planning.py`` decide, and have no effects. ``up.py`` and ``down.py`` act: through
``ssh.py`` they call the functions of ``agent.py``, which is the only code that runs on the hosts.
"""
