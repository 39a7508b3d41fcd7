"""The client's connections to servers, and its handling of failed requests.

- `network`: the interface through which the rest of the client reaches servers.
- `channels`: the implementation of that interface with gRPC.
- `lane_push_client`, `lane_pull_client`: pushes and pulls over data connections (lanes), which bypass gRPC.
- `refusals`: converts a server's error into a public exception.
- `retry`: deadlines and backoff.
- `this_host`: finds the servers on the local machine.
"""
