"""The threads and the event loop on which a client runs its calls.

- `event_loop`: the client's background thread and its asyncio loop.
- `calls`: starts each API call on that loop, with a timeout.
- `futures`, `jobs`: the `Future` that an unfinished call returns, and the outcome behind it.
- `callbacks`, `user_threads`: run user code and slow functions outside the loop.
- `tasks`, `within`: run coroutines together, or with a deadline.
- `own_time`: measures the time between the calls, for `paramserver chaos run`.
- `interpreter_exit`: closes clients when the interpreter exits.
"""
