"""Run the runtime on real threads and an asyncio event loop. The simulator has deterministic versions of these classes.

* `log_writer` writes the log, in the order that `flush_queue` chooses.
* `workers` applies entries and handles snapshot files.
* `mailbox` and `doorbell` return the results to the event loop, and `ticker` drives the timers.
* `fatal` ends the process after an error on any of these threads.
"""
