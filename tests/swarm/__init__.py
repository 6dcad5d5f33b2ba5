"""A real five-host Swarm on one Linux machine, with fault injection.

`hosts.py` creates the hosts, `bases.py` and `images.py` build their images, and `faults.py` injects faults. `load.py`
and `ledger.py` submit tasks and track the outcome of each confirmed task.

The tests require root on Linux. Everything runs in separate namespaces, which are destroyed when the test process exits
for any reason.
"""
