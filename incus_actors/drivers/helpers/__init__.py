"""Programs that drivers execute, each one file, standard library only (plus `_lxc`): start-up time matters.

Own the forks, namespaces and blocking work that may not happen in the daemon. Started by `drivers/child.py` as
scripts (`helper_argv`); must never import incus_actors.
"""
