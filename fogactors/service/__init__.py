"""`Service`, the application API."""
