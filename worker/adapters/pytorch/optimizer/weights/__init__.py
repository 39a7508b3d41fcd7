"""Keeps a module's parameters and buffers equal to the values on the servers.

- `module_weights`: Lists the module's tensors, and copies the servers' values into them.
- `transfer`: Chooses which blocks each step transfers, and in which precision.
- `weight_shares`: Uploads the weights that an optimizer on the workers has produced.
- `changes`: Detects tensors that the script changed between steps.
- `loading`: Handles weights that the script loads after it creates the optimizer.
- `frozen`: Verifies frozen parameters that the servers do not store.
"""
