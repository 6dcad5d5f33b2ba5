"""Operator functions that the CLI and the web console share: status, doctor, dead letters and migration."""
