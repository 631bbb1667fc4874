"""Loopback servers that read a whole request, and then lose its reply."""

import os
import socket
import struct
from contextlib import contextmanager, suppress
from socketserver import StreamRequestHandler, ThreadingTCPServer
from threading import Thread

OK = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n"
HALF_A_BODY = OK + b'Content-Length: 20\r\n\r\n{"id'
_HTTP2_SETTINGS = 4


def close(connection):
    connection.shutdown(socket.SHUT_WR)
    stall(connection)  # Closing a socket that has unread data would reset it.


def reset(connection):
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    os.close(connection.detach())


def stall(connection):
    while connection.recv(4096):
        pass


def corrupt_tls(connection):
    os.write(connection.fileno(), b"\x17\x03\x03\x00\x20" + bytes(32))
    close(connection)


def status(code):
    return b"HTTP/1.1 %d Error\r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % code


def frame(kind, payload=b"", *, flags=0, stream=1):
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def headers_frame(fields, *, ends_stream=True):
    """Encode each header as an HPACK literal."""
    block = b"".join(bytes([0, len(name), *name, len(value), *value]) for name, value in fields.items())
    return frame(1, block, flags=4 | ends_stream)


def read_http(reader, _connection):
    """Read a request that has no body."""
    while reader.readline().strip():
        pass


def read_grpc(reader, connection):
    """Exchange HTTP/2 settings, and read until a DATA frame ends the request."""
    reader.read(len(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"))
    connection.sendall(frame(_HTTP2_SETTINGS, stream=0) + frame(_HTTP2_SETTINGS, flags=1, stream=0))
    while header := reader.read(9):
        reader.read(int.from_bytes(header[:3]))
        if header[3:5] == b"\x00\x01":
            return


class _Handler(StreamRequestHandler):
    def handle(self):
        with suppress(OSError):  # The client may give up first.
            self.server.answer(self.rfile, self.connection)


@contextmanager
def serving(reply, ending, *, read=read_http, tls=None):
    """Yield a server that counts its `charges`. It sends the bytes of `reply`, and then calls `ending`."""

    def answer(reader, connection):
        read(reader, connection)
        server.charges += 1
        connection.sendall(reply)
        ending(connection)

    with ThreadingTCPServer(("127.0.0.1", 0), _Handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.daemon_threads = True
        server.answer = answer
        server.charges = 0
        server.address = f"127.0.0.1:{server.server_address[1]}"
        Thread(target=server.serve_forever, args=[0.002]).start()
        try:
            yield server
        finally:
            server.shutdown()
