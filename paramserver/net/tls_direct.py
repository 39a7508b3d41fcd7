"""Calls OpenSSL directly for the data of a connection that Python's `ssl` configures and verifies.

`ssl` decrypts one record per call, and releases the GIL in every call. Here, OpenSSL's buffering BIO (an I/O filter)
repeats the read in C, and calls for little data keep the GIL.

`ssl` does not expose a connection's OpenSSL object, so this module reads that pointer from CPython's object. If the
object's layout is unknown, the connection uses `ssl` alone.

Kernel TLS would need a kernel module. A loop in the C extension would need the same pointer, and would
not help installations without a compiler. The OpenSSL inside `cryptography` has only private bindings.
"""

from __future__ import annotations

import _ssl
import ctypes
import logging
import os
import ssl
from ctypes import byref, c_char, c_int, c_long, c_void_p
from functools import cache
from typing import Any, cast

log = logging.getLogger("paramserver")

VARIABLE = "PARAMSERVER_TLS_DIRECT"
SMALL_BYTES = 32 << 10
"""Up to this size, the cipher costs less than reacquiring the GIL."""
_PENDING, _SET_SSL, _SET_EOF_RETURN, _SHOULD_RETRY = 10, 109, 130, 8  # From <openssl/bio.h>.
_SIGNATURES: dict[tuple[Any, ...], list[str]] = {
    (c_void_p,): ["BIO_f_buffer", "BIO_f_ssl", "OpenSSL_version_num", "ERR_clear_error"],
    (c_void_p, c_void_p): ["BIO_new", "BIO_free_all"],
    (c_void_p, c_void_p, c_void_p): ["BIO_push", "SSL_set0_rbio"],
    (c_void_p, c_void_p, c_int): ["BIO_new_mem_buf", "SSL_get_ex_data"],
    (c_long, c_void_p, c_int, c_long, c_void_p): ["BIO_ctrl"],
    (c_int, c_void_p, c_void_p, c_int): ["BIO_read", "SSL_write"],
    (c_int, c_void_p, c_int): ["BIO_test_flags"],
}
"""OpenSSL's functions, by the types of their result and arguments. The result of a `void` function is ignored."""


def _openssl(loader: type[ctypes.CDLL]) -> Any:
    """Return the OpenSSL library that `ssl` uses, or None if this build of Python hides it."""
    try:
        library = loader(getattr(_ssl, "__file__", None))
        for (result, *arguments), names in _SIGNATURES.items():
            for name in names:
                getattr(library, name).restype, getattr(library, name).argtypes = result, arguments
    except OSError, AttributeError:
        return None
    return library if library.OpenSSL_version_num() == ssl.OPENSSL_VERSION_NUMBER else None


_with_gil, _without_gil = _openssl(ctypes.PyDLL), _openssl(ctypes.CDLL)


def attach(tls: ssl.SSLObject) -> DirectTls | None:
    """Return direct access to the connection, or None if that is turned off or this Python does not allow it."""
    if (setting := os.environ.get(VARIABLE) or "1") != "1":
        reason = f"{VARIABLE} is {setting!r}"
    elif _with_gil is None:
        reason = "this build of Python hides OpenSSL's functions"
    elif (pointer := _checked_pointer(tls)) is None:
        reason = "this Python's TLS objects have an unknown layout"
    else:
        _log_once(f"data connections call OpenSSL directly; {VARIABLE}=0 turns that off")
        return DirectTls(tls, pointer)
    _log_once(f"data connections use Python's ssl module, which needs more CPU time, because {reason}")
    return None


def _checked_pointer(tls: ssl.SSLObject) -> int | None:
    """Return the address of OpenSSL's connection, which is the second of three pointers in CPython's object."""
    inner, fields, start = getattr(tls, "_sslobj", None), c_void_p * 3, object.__basicsize__
    kind = type(inner)
    if kind is not getattr(_ssl, "_SSLSocket", None) or kind.__basicsize__ < start + ctypes.sizeof(fields):
        return None
    no_socket, pointer, context = fields.from_address(id(inner) + start)
    if no_socket or context != id(tls.context) or not pointer or pointer % ctypes.alignment(c_void_p):
        return None
    return int(pointer) if _with_gil.SSL_get_ex_data(pointer, 0) == id(inner) else None


@cache
def _log_once(message: str) -> None:
    log.info(message)


def _allocated(bio: int | None) -> int:
    if bio is None:
        raise MemoryError
    return bio


class DirectTls:
    """Encrypts and decrypts after the handshake. It is not thread-safe, and buffers must not be empty."""

    def __init__(self, tls: ssl.SSLObject, pointer: int) -> None:
        self._tls, self._pointer, self._bio = tls, pointer, 0
        self._bio = _allocated(_with_gil.BIO_new(_with_gil.BIO_f_ssl()))
        _with_gil.BIO_ctrl(self._bio, _SET_SSL, 0, pointer)
        self._bio = _with_gil.BIO_push(_allocated(_with_gil.BIO_new(_with_gil.BIO_f_buffer())), self._bio)

    def feed(self, ciphertext: memoryview) -> None:
        """Replace the exhausted input with `ciphertext`, which is not copied and must not change until it is read."""
        self._input = c_char.from_buffer(ciphertext)
        source = _allocated(_with_gil.BIO_new_mem_buf(byref(self._input), len(ciphertext)))
        _with_gil.BIO_ctrl(source, _SET_EOF_RETURN, -1, None)  # The end of this input does not end the connection.
        _with_gil.SSL_set0_rbio(self._pointer, source)

    def read(self, into: memoryview) -> int:
        """Fill `into` as far as the input allows, and return the number of bytes. May raise `ssl.SSLError`."""
        library = _without_gil if len(into) > SMALL_BYTES else _with_gil
        _with_gil.ERR_clear_error()
        count: int = max(0, library.BIO_read(self._bio, byref(c_char.from_buffer(into)), len(into)))
        if count < len(into) and not _with_gil.BIO_test_flags(self._bio, _SHOULD_RETRY):
            count += cast(int, self._tls.read(1, into[count:]))  # `ssl` raises the error that ended the connection.
        return count

    def write(self, data: bytes | memoryview) -> None:
        """Encrypt all of `data`. If the direct call fails, `ssl` raises the error."""
        if len(data) > SMALL_BYTES or _with_gil.SSL_write(self._pointer, bytes(data), len(data)) <= 0:
            self._tls.write(data)

    def pending(self) -> int:
        return int(_with_gil.BIO_ctrl(self._bio, _PENDING, 0, None))

    def __del__(self, library: Any = _with_gil) -> None:
        library.BIO_free_all(self._bio)
        library.ERR_clear_error()  # `ssl` would attribute a leftover error to this thread's next connection.
