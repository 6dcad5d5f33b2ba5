"""The matrix of operations and contexts, from which docs/reference/contexts.md gets its table."""
