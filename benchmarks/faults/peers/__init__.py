"""Runs the same fault drills on other systems (peers): a server is killed or paused, or a worker is killed.

    python -m benchmarks.faults.peers --out benchmarks/results/faults_peers.json

The workers increment counters, so the final values reveal lost and duplicated updates. An episode is one run of one
peer with one fault. `known.py` has each peer's settings, and NAME_node.py is its training script,
written as the peer's documentation recommends.
"""
