"""The messages that workers and servers exchange, and the limits that both sides check.

- `runs`: the frames of a push stream, which carry gradients and the responses to them. Start here.
- `frames`: the layout of all frames, a stream's hello, and the frames of pulls.
- `table_frames`: the payload formats of embedding tables.
- `methods`: the RPCs, and the role that each requires.
- `messages`: converts dataclasses to and from protobuf messages, by the names of their fields.
- `protos`: converts model specifications to and from protobuf.
- `block_runs`: compact representations of sets of blocks.
- `records`, `locks`: the limits of per-rank state, locks and barriers.
- `awaited`, `table_usage`: summaries of the status that nodes report.
- `previous_release`: the signals that only the previous release reads.
- `kernels`: the documented import path of the C extension.
"""
