"""Sends gradients from training code to the Raft leaders that store the model.

A model is split into fixed-size blocks, which are spread over several Raft groups. Every push takes this path:

1. `ModelSteps.push_pull` (`api/model/steps.py`) has `gradients.py` copy the gradient into a flat buffer and check it.
2. `Engine.begin` (`engine.py`) creates a `StepInFlight` (`step_in_flight.py`), with one `ShardPush` per Raft group.
3. `RankStreams` (`rank_streams.py`) gives each to its group's `GroupPusher` (`pusher.py`), which follows the leader.
4. The stream's `Conversation` (`conversation.py`) asks `ShardPush.run_from` (`shard_push.py`) for a run of blocks.
   `contributions.py` encodes them. This is where the gradient becomes bytes.
5. `PushStream` (`push_stream.py`) sends the run on a data connection (`transport/push_lane.py`), or on gRPC.

Replies return through `ShardPush.handle`, and `arrivals.py` stores their weights. `missing_weights.py` pulls any that
they lack. `deadlines.py` then ends the calls that wait for the step.

The script's thread runs steps 1 to 5 of a small push, and receives the replies while it waits. Otherwise, a lane's
thread or the event loop runs the same code (docs/adr/0151).

A CuPy gradient is encoded earlier. In step 1, `gradients.py` passes it to `Outgoing` (`device/outgoing.py`), which
encodes it to float16 or bfloat16 on the GPU if that is the codec, and copies it to the host. With a `Link`
(`api/link.py`), this happens during the backward pass.

The other modules add optional features:

- `control.py` holds what accompanies a gradient, and releases a step that is clipped or was sent early.
- `block_progress.py` supports sending during the backward pass, and `accumulation.py` sums micro-batches.
- `error_feedback.py` supports lossy codecs, and `positions.py` stores a push's place in a stream.
- `asynchronous.py` implements ASP and SSP. `rounds.py` and `round_buffers.py` implement DiLoCo rounds.
- `local_update.py` repeats the servers' update on the worker.
- `diagnostics.py` describes what a step is waiting for.
- `initial_values.py` and `initial_push.py` upload the first weights of a new model.
"""
