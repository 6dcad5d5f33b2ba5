"""The features that build on the task kernel, and the lists that attach them to it.

| Package | Feature |
|---|---|
| `messaging` | Events and remote calls |
| `steps` | `Context.step`, which stores a task's intermediate results |
| `streams` | The items of generator tasks |
| `deadletters` | The index of dead letters, and their replay |
| `flows` | `chain`, `gather` and `on_error` |
| `limits` | Concurrency limits, rate limits and unique tasks |
| `schedules` | Cron expressions and intervals |
| `actors` | Durable actors |
| `history` | Searches of the task history |

Start reading at `worker`, which lists the components that features add to workers and reapers, and then at `steps`, the
smallest feature. `client` lists the components that every process needs. `access` lists the features' Redis
permissions, and `lua/_hooks.lua` includes their hooks in the scripts that store results.
"""
