"""The consensus protocols as pure state machines, without clocks, threads, files, sockets or their own randomness.

Read `interface` first. `replica` holds the shared implementation, and `raft` and `paxos` add their elections. `quorum`
and `configuration` define majorities and membership, and `invariants` checks the safety properties.
"""
