"""The job of `fogactors demo`: every file below a folder, through three resource tiers.

Nothing is re-exported here, because worker processes import only `work`.
"""
