"""Commands that manage the stack on Docker Swarm through the Docker client."""
