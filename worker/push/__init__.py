"""Sends gradients from training code to the Raft leaders that store the model.

A model is split into fixed-size blocks, which are spread over several Raft groups. A gradient takes this path:

1. `ModelSteps.push_pull` (`api/model/steps.py`) has `gradients.py` copy the gradient into a flat buffer and check it.
2. `Engine.begin` (`engine.py`) creates a `StepInFlight` (`flight.py`), with one `GroupStep` per Raft group.
3. `GroupStep._frame` (`group_step.py`) encodes one block. This is where the gradient becomes bytes.
4. `GroupPusher._write` (`stream.py`) sends each frame on the stream to the group's leader.
5. `LanePushStream.send` (`transport/lane_push_client.py`) passes the frame to a data connection (lane), or to gRPC.

`LaneThreads.send` (`paramserver/net/lane_threads.py`) writes the frame to the socket with `sendmsg`, on the lane's
writer thread if the frame is large. Responses return through `GroupPusher._read` and `GroupStep.handle_answer`.

A CuPy gradient is encoded earlier. In step 1, `gradients.py` passes it to `Outgoing` (`device/outgoing.py`), which
encodes it to float16 or bfloat16 on the GPU if that is the codec, and copies it to the host. With a `Link`
(`api/link.py`), this happens during the backward pass.

The other modules add optional features:

- `control.py` and `block_progress.py` support global clipping and sending during the backward pass.
- `error_feedback.py` supports lossy codecs, and `row_step.py` supports embedding tables.
- `asynchronous.py` implements ASP and SSP. `rounds.py` and `round_buffers.py` implement DiLoCo rounds.
- `direct.py` sends a small asynchronous push from the script's thread, and `positions.py` stores its place in a stream.
- `local_update.py` repeats the servers' update on the worker.
- `diagnostics.py` describes what a step is waiting for.
- `initial_values.py` uploads the first weights of a new model.
"""
