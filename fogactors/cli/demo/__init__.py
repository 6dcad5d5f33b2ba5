"""`fogactors demo`: a small deployment that processes real files while its processes are killed.

`command` parses the options. Start reading at `run`, which starts a `deployment`, submits the `job`, injects the
`faults` and returns a `report`. Meanwhile, `narrator` reads the logs of the processes, `monitor` polls the servers, and
`view` displays both.

Nothing is re-exported here, because workers import only `work`.
"""
