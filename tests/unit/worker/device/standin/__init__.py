"""A strict NumPy-based mock of the CuPy features that worker/device and worker/bundled/training use.

Inside `with installed() as world:`, `import cupy` imports the mock. `world` counts calls and injects failures.

The mock is asynchronous like a GPU. A queued kernel or copy runs only when the caller waits for it, or immediately on a
stream that is marked `early`. Only streams and events guarantee an order. Freed and uninitialized memory is filled with
a poison value.
"""

from tests.unit.worker.device.standin.install import installed
from tests.unit.worker.device.standin.world import World

__all__ = ["World", "installed"]
