"""Behavior that `@task`, `Service` and `TaskQueue` share, tested on both backends."""
