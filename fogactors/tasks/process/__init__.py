"""Child processes for tasks that must be killable."""
