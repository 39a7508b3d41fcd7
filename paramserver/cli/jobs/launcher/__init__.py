"""Runs the processes of `paramserver launch` on one machine: the workers and, optionally, their servers.

`paramserver.cli.jobs.launch` connects these modules. Read them in this order:

- `job_setup` describes the job and each worker's environment. `machines` and `gpus` supply its node rank and GPU count.
- `job` is the main loop, which restarts failed workers and forwards signals.
- `together` is the main loop with --restart-together. It follows the orders of the `coordinator` on node rank 0,
  and its watchdog reads `pulses`.
- `workers` starts one worker and forwards its output. `guard` kills the workers if the launcher is killed.
- `standby` and `hook` restart a worker quickly, from a spare process that has already imported its libraries.
- `servers` runs three servers on this machine, and `host_server` runs one server per machine. Both use `children` to
  restart and stop them.
- `agent` is a helper process that makes all calls to the servers, under `agent_supervisor`. The agent runs
  `rendezvous`, where the launchers of a job find each other, and `watchdog`, which detects hung workers.
"""
