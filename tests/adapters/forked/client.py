"""Acts as `python`, but lets a fork of `server.py` run the command line. It imports only built-in modules.

The fork gets this process's arguments, environment, directory and standard streams. This process forwards signals to
it, and exits in the same way. If this process is killed, the kernel kills the fork.
"""

import _signal
import _socket
import os
import sys

FORWARDED = (_signal.SIGINT, _signal.SIGTERM, _signal.SIGHUP, _signal.SIGUSR1, _signal.SIGUSR2)


def main(directory, *words):
    server = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    rank = int(os.environ.get("PARAMSERVER_TEST_RANK") or os.environ.get("RANK", 0))
    server.connect(os.path.join(directory, str(rank % 2)))
    lifeline, _ = os.pipe()
    request = repr([os.getcwd(), words, dict(os.environ)]).encode()
    descriptors = b"".join(one.to_bytes(4, sys.byteorder) for one in (0, 1, 2, lifeline))
    _signal.pthread_sigmask(_signal.SIG_BLOCK, FORWARDED)
    server.sendmsg([request], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, descriptors)])
    if not (pid := server.recv(32)):
        sys.exit("the fork server has exited; see its standard error")
    for number in FORWARDED:
        _signal.signal(number, lambda number, _: os.killpg(int(pid), number))
    _signal.pthread_sigmask(_signal.SIG_UNBLOCK, FORWARDED)
    code = int(server.recv(32) or -_signal.SIGKILL)
    for number in FORWARDED:
        _signal.signal(number, _signal.SIG_DFL)
    if code < 0:
        os.kill(os.getpid(), -code)
    os._exit(code)


main(*sys.argv[1:])
