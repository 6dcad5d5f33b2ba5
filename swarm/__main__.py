"""`python -m swarm COMMAND`, which `make up` and the like call."""

from __future__ import annotations

from fogactors.cli import main
from swarm.commands import swarm

if __name__ == "__main__":
    main(swarm)
