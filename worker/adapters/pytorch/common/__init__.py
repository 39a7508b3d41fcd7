"""Provides the helpers that all PyTorch products share.

- `internals`: Wraps the private PyTorch names that we use.
- `connection`: Connects to the servers.
- `process_group`, `exchange`: Collective calls, and the shares of a DDP or FSDP2 module.
- `module_tensors`: Lists the parameters and buffers of a module.
- `fingerprint`, `staging`: Compute checksums of tensors, and copy tensors between an accelerator and the host.
- `run_facts`: Computes the facts that identify a run.
"""
