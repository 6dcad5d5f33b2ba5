"""The soak test: a center and two edge sites run every feature together while their machines and links fail.

| Module | Purpose |
|---|---|
| `app`, `celery_app` | The application under test |
| `client` | The operations, which are sent by one client process on each machine |
| `machines` | The processes, their small disks and their links |
| `faults` | The faults, and the order in which they are injected |
| `ledger` | The file in which every process records what it has done and seen |
| `checks` | The checker, which reads only the ledger and does not import fogactors |
"""
