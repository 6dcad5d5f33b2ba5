"""Offloading, which moves tasks from the local queues of a busy edge site to the center.

| Module | Purpose |
|---|---|
| `offloader` | The search for waiting tasks to offload. Start reading here. |
| `policy` | The decision for one task, without I/O |
| `estimates` | The measurements on which that decision is based |
| `quotes` | The state of the center's queues, and the daily traffic budget |
| `ownership` | The transition table for the owner of a task, without I/O |
| `handover` | The execution of those transitions, from the upload to the result |
| `sources`, `limited` | The places in which a task waits at the site: the broker, and the fair queues of limits |
| `messages` | The messages that an offloaded task sends to its site |
"""
