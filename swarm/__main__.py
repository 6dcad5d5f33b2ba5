"""The entry point for `python -m swarm COMMAND`, which `make up` and the other stack targets run."""

from __future__ import annotations

from fogactors.cli.main import main
from swarm.commands import swarm

if __name__ == "__main__":
    main(swarm)
