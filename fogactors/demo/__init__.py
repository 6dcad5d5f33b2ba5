"""The job that `fogactors demo` runs. It processes every file in a directory tree, using three resource tiers.

Nothing is re-exported here, because child processes import only `work`.
"""
