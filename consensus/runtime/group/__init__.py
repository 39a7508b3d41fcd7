"""Drive one replica of one consensus group. Start with `handle`, which connects the other modules.

* `startup` restores the replica, and `replica_timer` decides how much time its core is told has passed.
* `proposals`, `requests` and `admin_requests` hold the requests that wait for an outcome.
* `outbox`, `entry_loader` and `piggyback` send messages, and `members` knows each member's node.
* `status` describes the replica to operators.
"""
