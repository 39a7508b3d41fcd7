"""Write, send and receive the snapshots of one replica.

Start with `manager`, which connects the other modules. `writer` takes local snapshots and releases the log. `sender`
and `receiver` transfer snapshots between nodes. `rebuild` replaces a state that was found to be incorrect. `rate_limit`
limits the rate of writing and sending.
"""
