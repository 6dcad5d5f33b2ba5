"""The console in the browser. It needs the extra `[web]`; begin reading at `server.py`."""
