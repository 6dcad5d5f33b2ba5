"""Small modules that several packages share. They contain no task, broker or store logic."""
