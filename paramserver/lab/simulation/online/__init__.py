"""Seeds that invent stories of an online service (S27, R2, W11).

Workers count a partitioned stream into two tables and a dense block, while readers look at them. A story is a list of
independent events that hit the workers, the servers, the model and the data. The servers and clients are those of
`unattended`. The checks use only what the clients saw.

* `events` draws a story, `run` plays it, and `shrinking` removes what a failure does not need.
* `stage` holds one cluster and its client processes. A restore continues the story on a new stage.
* `data` has the stream, and `counter` the model that counts it.
* `workers` and `readers` are the clients. `job`, `servers`, `operators` and `producer` carry out the events.
* `laggards` reads beside a server that lacks an update, and `rollouts` gives a name to a new model.
* `ledger` records what was pushed and acknowledged, and checks every read. `rates` tracks the learning rates.
"""
