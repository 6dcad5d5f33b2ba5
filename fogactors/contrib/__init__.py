"""Integrations with other libraries, and the API of the library that fogactors replaces.

Each one is independent of the others. Start reading at `otel`, which shows how to build on the middleware API.
"""
