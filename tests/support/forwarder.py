"""A loopback TCP forwarder that stands in for a DNS name."""

import select
import socket
import socketserver
import threading
from contextlib import contextmanager, suppress


class Forwarder(socketserver.ThreadingTCPServer):
    """New connections go to the port `target`. Open ones stay where they are, as they do when a DNS name moves."""

    daemon_threads = True
    request_queue_size = 64

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), None)
        self.target = target
        self.port = self.server_address[1]

    def finish_request(self, request, client_address):
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.target)) as upstream:
            peers = {request: upstream, upstream: request}
            for each in peers:
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := (source := select.select(list(peers), [], [])[0][0]).recv(65_536):
                peers[source].sendall(data)


@contextmanager
def forwarder(target):
    with Forwarder(target) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
