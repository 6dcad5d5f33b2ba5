"""Schedules: tasks that are submitted at due times, by whichever worker comes first.

`timing` computes due times, `rules` decides what becomes of them, `scheduler` carries that out in each worker, and
`manage` lists and changes schedules for programs and operators.
"""
