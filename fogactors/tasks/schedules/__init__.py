"""Schedules, which submit tasks at specified times. The first worker to claim a run submits it.

`timing` computes due times, `rules` decides which of them result in runs, and `scheduler` applies those rules in each
worker. `manage` lets applications and operators list and change schedules.
"""
