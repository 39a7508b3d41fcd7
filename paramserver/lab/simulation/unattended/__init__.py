"""Simulates a cluster that loses servers and has no operator, and restores its backups and rescues (I6, W11).

* `run` runs a seed. `scenario` draws its cluster and its model.
* `month` trains and takes backups, while `faults` kills, wipes and returns the `servers`. `redundancy` checks healing.
* `directories` copies data directories, and `rescues` rescues from the copies.
* `aftermath` repeats the `history` without faults, and checks the `backups` and rescues against it.
* `load`, `programs` and `clients` let the real blocking client and the real backup code run on virtual time.
"""
