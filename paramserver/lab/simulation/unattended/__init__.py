"""Simulates a cluster that loses servers and has no operator, and restores its backups and rescues (I6, I8, W11).

Only the network and the disks are simulated. The first start, handshakes, admission, features and session files run the
same code as on real servers.

* `run` runs a seed. `scenario` draws its machines, its model and its `episodes` of faults.
* `world` holds the `machines`. Each supervises a simulated server, which may also join automatically.
* `faulty_run` trains and takes backups during the episodes. `fleet` injects their faults.
* `oracle` calculates what healing could have achieved, and `harm` watches for what it must never do.
* `directories` copies data directories, and `rescues` rescues from the copies.
* `verification` repeats the `history` without faults, and checks the `backups` and rescues against it.
* `load`, `programs` and `clients` let the real blocking client and the real backup code run on virtual time.
"""
