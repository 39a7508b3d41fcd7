"""Send frames between nodes over sockets after the gRPC handshake (docs/formats.md).

`wire` defines the bytes, `link` sends them, and `listener` receives them. `threads` handles bulk connections.
"""

from paramserver.consensus.transport.sockets.link import FrameLink
from paramserver.consensus.transport.sockets.listener import FrameListener

__all__ = ["FrameLink", "FrameListener"]
