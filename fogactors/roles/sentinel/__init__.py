"""`NodeSentinel` (in `actor`) and the actors that support it. `tree` assembles them into a supervision tree."""
