"""The API of the older, pika-based messaging library. See docs/reference-map.md for the differences."""
