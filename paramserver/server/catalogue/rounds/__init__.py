"""Decides which workers contribute to each round of elastic training. This list is called the round's roster.

- `coordinator` handles the workers' requests on the leader of the metadata group (group 0).
- `readiness` decides when to propose a roster, and with which workers.
- `rosters` applies a roster in the state machine.
"""
