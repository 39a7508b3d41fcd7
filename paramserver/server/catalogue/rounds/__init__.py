"""Elastic training in rounds: decides the roster of each round, which lists the members that contribute to it.

- `coordinator` handles the members' requests on the catalogue's leader.
- `readiness` decides when to propose a roster, and with which members.
- `rosters` applies a roster in the state machine.
"""
