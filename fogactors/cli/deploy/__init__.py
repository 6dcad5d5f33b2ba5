"""`fogactors deploy`: run an application on Docker Swarm. `fogactors.deploy` implements the commands."""
