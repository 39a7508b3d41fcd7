"""Starts and supervises child processes, for `paramserver launch` and `paramserver.lab`.

`child` runs a process, `ports` reserves its ports, `patience` measures timeouts, and `errors` defines the exceptions.
`tree` finds and signals descendants, also for `paramserver lock`.
"""
