"""Schedules, which submit tasks at specified times. The first worker to claim a run submits it.

`timing` computes due times, and `rules` decides which due times result in runs. `scheduler` applies those rules in each
worker. `manage` lets applications and operators list and change schedules.
"""
