"""The parts of `node-sentinel`, one actor a file; `fogactors.roles.sentinel.tree` puts them together."""
