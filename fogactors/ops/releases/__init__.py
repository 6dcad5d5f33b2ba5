"""The operator's side of edge site releases. `fogactors.edge.releases` defines the terms.

| Module | Content |
|---|---|
| `build` | The manifest of a release, and the upload of its files |
| `fleet` | The selection of sites, and the state of each one's release |
| `rollout` | The release orders of a deployment or a rollback, and the wait for their outcomes |
"""
