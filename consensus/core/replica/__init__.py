"""The parts of a replica that Raft and Paxos share.

Start with `core`, which connects the other modules, and `state`, which holds their shared fields.

* Log: `log` holds the entries, `commit` commits them, and `durability` holds messages until the vote is on disk.
* Elections: `election` chooses a leader, and `transfer` passes leadership to another voter.
* Replication: `replication` and `progress` run at the leader, and `follower` runs at the other replicas.
* Membership: `membership` tracks configurations, `membership_changes` plans changes, and `reconfiguration` runs them.
* Input checks: `admission` drops invalid messages, and `stale_messages` handles outdated ones.
* Other features: `reads` (linearizable reads), `quiescence` (idle groups), `rejoin` (lost entries), `config` (options).
"""
