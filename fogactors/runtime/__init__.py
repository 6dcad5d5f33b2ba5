"""Process startup: discovery, connections and the event loop."""
