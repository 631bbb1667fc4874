"""A booking API on loopback, behind a proxy that follows a script."""

import json
import socket
import struct
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

HTML = b"<html>secret-body</html>"


class Seen(NamedTuple):
    method: str
    path: str
    headers: object


class Api(ThreadingHTTPServer):
    """Each request takes the next behavior from `script`. After that, the API itself answers."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.reset()

    def reset(self):
        self.script = []
        self.seen = []
        self.bookings = set()
        self.by_key = {}
        self.released = threading.Event()

    @property
    def keys(self):
        return [each.headers["Idempotency-Key"] for each in self.seen]


class Handler(BaseHTTPRequestHandler):
    def handle_any(self):
        api = self.server
        self.released = api.released
        self.body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        api.seen.append(Seen(self.command, self.path, self.headers))
        with suppress(ConnectionError):
            (api.script.pop(0) if api.script else forward)(self)

    do_GET = do_POST = do_DELETE = handle_any  # noqa: N815 - the names that http.server calls

    def work(self):
        api = self.server
        key = self.headers["Idempotency-Key"]
        if self.command == "POST":
            if key not in api.by_key:
                api.by_key[key] = f"b{len(api.by_key)}"
                api.bookings.add(api.by_key[key])
            return 201, {"id": api.by_key[key]}
        booking = api.by_key.get(name := self.path.rpartition("/")[2], name)
        if booking not in api.bookings:
            return 404, {"error": "no_such_booking"}
        if self.command == "DELETE":
            api.bookings.remove(booking)
        return 200, {"id": booking}

    def head(self, status, headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, *_):
        pass


def forward(handler):
    status, body = handler.work()
    reply(status, json.dumps(body).encode())(handler)


def reply(status, body=HTML, **headers):
    """Answer without asking the API."""

    def behave(handler):
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        handler.head(status, {"Content-Length": len(body), **named})
        handler.wfile.write(body)

    return behave


def after_work(behavior):
    """Let the API work, and then answer something else."""

    def behave(handler):
        handler.work()
        behavior(handler)

    return behave


def reset(handler):
    handler.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    socket.close(handler.connection.detach())


def hang(handler):
    handler.released.wait(60)


def garbage(handler):
    handler.wfile.write(b"secret-body\r\n\r\n")


def drip_headers(handler):
    handler.wfile.write(b"HTTP/1.1 200 OK\r\nPadding: ")
    while not handler.released.wait(0.02):
        handler.wfile.write(b"x")


def endless(status, chunk=b"x", pause_s=0.02):
    def behave(handler):
        handler.head(status, {})
        while not handler.released.wait(pause_s):
            handler.wfile.write(chunk)

    return behave
