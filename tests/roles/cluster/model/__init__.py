"""A model checker that runs the cluster planner through every ordering of observations, actions and faults.

`cluster.py` defines the state of three nodes and its transitions. `search.py` visits every reachable state.
"""
