"""The actors of `node-sentinel`. `fogactors.roles.sentinel.tree` assembles them into a supervision tree."""
