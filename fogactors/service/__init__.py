"""The `Service` class, which is the main API for applications."""
