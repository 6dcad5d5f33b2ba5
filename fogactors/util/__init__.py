"""Small modules that several packages share. They contain no task, broker or store logic.

Start reading at `clock` and `entropy`, the only sources of time and randomness, which the simulation replaces.
`timings` has the intervals that tests can shorten, and `bridge` connects threads to event loops.
"""
