"""The web console, which requires the `[web]` extra. Start reading at `server.py`."""
