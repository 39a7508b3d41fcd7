"""The client's connections to servers, and its handling of failed requests.

- `network`: the interface through which the rest of the client reaches servers.
- `channels`: the implementation of that interface with gRPC.
- `push_lane`, `lane_pull_client`: pushes and pulls over data connections (lanes), which bypass gRPC.
- `lane_ports`, `readiness`: open a lane, and wait for its socket.
- `refusals`: converts a server's error into a public exception.
- `retry`: deadlines and backoff.
- `this_host`: finds the servers on the local machine.
"""
