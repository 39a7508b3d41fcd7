"""Send frames between nodes over sockets after the gRPC handshake (docs/formats.md).

`wire` defines the bytes. `sender` dials a connection and writes to it through `writer`. `listener` accepts a connection
and reads it through `reader`.
"""

from paramserver.consensus.transport.sockets.listener import FrameListener
from paramserver.consensus.transport.sockets.sender import FrameSender

__all__ = ["FrameListener", "FrameSender"]
