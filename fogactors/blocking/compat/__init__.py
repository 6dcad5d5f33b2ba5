"""The API of the older, pika-based messaging library. docs/reference-map.md lists its names and what differs."""
