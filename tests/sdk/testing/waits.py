"""Every kind of wait that a correct handler makes.

Each entry is a context manager that sets up a dependency and yields the handler's body, sync or async. Its mark is the
virtual time that one call takes, or None if that depends on the real clock.
"""

import asyncio
import queue
import socket
import sqlite3
import sys
import tempfile
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing import get_context

import aiosqlite
import anyio
import grpc
import httpx
from asgiref.sync import async_to_sync, sync_to_async

REAL_S = 0.01
"""How long real work takes. It is far longer than `TIGHT_S`, so a clock that ran on would time it out."""

TIGHT_S = 0.000_1

IN_LOOP = {}
"""The waits that need only the event loop."""
REAL = {}
"""The waits that use threads, sockets or processes."""


def dependency(table, virtual_s):
    def add(function):
        table[function.__name__] = (asynccontextmanager(function), virtual_s)
        return table[function.__name__][0]

    return add


def body(table, virtual_s):
    def add(function):
        async def no_setup():
            yield function

        table[function.__name__] = (asynccontextmanager(no_setup), virtual_s)
        return function

    return add


@asynccontextmanager
async def background(work):
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


@body(IN_LOOP, 0.01)
async def sleep():
    await asyncio.sleep(0.01)


@body(IN_LOOP, 2)
async def future_of_call_later():
    loop = asyncio.get_running_loop()
    future = loop.create_future()
    loop.call_later(2, future.set_result, None)
    await future


@body(IN_LOOP, 1)
async def future_of_another_task():
    async def complete():
        await asyncio.sleep(1)
        future.set_result(None)

    future = asyncio.Future()
    await asyncio.gather(complete(), future)


@body(IN_LOOP, 0.2)
async def timeouts_that_expire():
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.get_running_loop().create_future(), 0.1)
    with suppress(TimeoutError):
        async with asyncio.timeout(0.1):
            await asyncio.Event().wait()


@body(IN_LOOP, 0.4)
async def primitives():
    lock = asyncio.Lock()
    slots = asyncio.Semaphore(1)
    items = asyncio.Queue()
    changed = asyncio.Condition()

    async def produce():
        async with slots, lock:
            await asyncio.sleep(0.2)
        await items.put(1)
        async with changed:
            changed.notify_all()

    async with asyncio.TaskGroup() as group, changed:
        for work in (produce(), produce(), items.get()):
            group.create_task(work)
        await changed.wait()


@body(IN_LOOP, 0.2)
async def anyio_tasks():
    async with anyio.create_task_group() as group:
        group.start_soon(anyio.sleep, 0.1)
    with anyio.move_on_after(0.1):
        await anyio.Event().wait()


@dependency(IN_LOOP, 0.5)
async def batcher():
    async def flush():
        while True:
            batch = [await futures.get()]
            with suppress(TimeoutError):
                while True:
                    batch.append(await asyncio.wait_for(futures.get(), 0.5))
            for future in batch:
                if not future.done():
                    future.set_result(None)

    async def submit():
        futures.put_nowait(future := asyncio.get_running_loop().create_future())
        await future

    futures = asyncio.Queue()
    async with background(flush()):
        yield submit


@dependency(IN_LOOP, 0.01)
async def asgi_transport():
    async def app(scope, receive, send):
        await asyncio.sleep(0.01)
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b""})

    async def get():
        await client.get("http://shop/")

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        yield get


@body(REAL, 0)
async def future_of_threading_timer():
    loop = asyncio.get_running_loop()
    future = asyncio.Future()
    threading.Timer(REAL_S, loop.call_soon_threadsafe, (future.set_result, None)).start()
    await asyncio.wait_for(future, TIGHT_S)


@body(REAL, 0)
async def event_of_a_thread():
    def work():
        time.sleep(REAL_S)
        loop.call_soon_threadsafe(done.set)

    loop = asyncio.get_running_loop()
    done = asyncio.Event()
    threading.Thread(target=work).start()
    await asyncio.wait_for(done.wait(), TIGHT_S)


def worker(*, timeout_s):
    """A long-lived thread that takes jobs from a queue."""

    async def serve():
        def work():
            while True:
                with suppress(queue.Empty):
                    if (done := jobs.get(timeout=timeout_s)) is None:
                        return
                    time.sleep(REAL_S)
                    loop.call_soon_threadsafe(done.set)

        async def submit():
            jobs.put(done := asyncio.Event())
            await done.wait()

        loop = asyncio.get_running_loop()
        jobs = queue.Queue()
        thread = threading.Thread(target=work)
        thread.start()
        try:
            yield submit
        finally:
            jobs.put(None)
            thread.join()

    serve.__name__ = "worker_thread" if timeout_s is None else "polling_worker_thread"
    return serve


dependency(REAL, 0)(worker(timeout_s=None))
dependency(REAL, 0)(worker(timeout_s=0.05))


@dependency(REAL, 0)
async def thread_pools():
    async def use():
        async with asyncio.timeout(TIGHT_S):
            await asyncio.to_thread(time.sleep, REAL_S)
            await asyncio.get_running_loop().run_in_executor(pool, time.sleep, REAL_S)
            await asyncio.wrap_future(pool.submit(time.sleep, REAL_S))
            await anyio.to_thread.run_sync(time.sleep, REAL_S)

    with ThreadPoolExecutor(1) as pool:
        yield use


@body(REAL, 1)
async def timeout_of_a_blocked_thread():
    release = threading.Event()
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.to_thread(release.wait), 1)
    release.set()


@dependency(REAL, 0)
async def thread_beside_a_poller():
    async def poll():
        while True:  # noqa: ASYNC110 - a poller
            await asyncio.sleep(0.5)

    async def work():
        await asyncio.to_thread(time.sleep, REAL_S)

    async with background(poll()):
        yield work


@dependency(REAL, 1)
async def sleep_beside_services():
    async def wait():
        await asyncio.sleep(1)

    stop = threading.Event()
    serving = asyncio.create_task(asyncio.to_thread(stop.wait, 600))
    async with await asyncio.start_server(print, "127.0.0.1"):
        try:
            yield wait
        finally:
            stop.set()
            await serving


@dependency(REAL, 0)
async def sync_lock_queue_and_loop():
    def work():
        with lock:
            time.sleep(REAL_S)
        threading.Timer(REAL_S, (items := queue.Queue()).put, (1,)).start()
        items.get()
        asyncio.run(asyncio.sleep(REAL_S))

    lock = threading.Lock()
    yield work


@dependency(REAL, 2)
async def sync_waits_for_the_loop():
    def work():
        asyncio.run_coroutine_threadsafe(asyncio.sleep(1), loop).result()
        asyncio.run_coroutine_threadsafe(asyncio.sleep(1), loop).result(timeout=60)

    loop = asyncio.get_running_loop()
    yield work


@dependency(REAL, 1)
async def sync_joins_a_thread_that_waits_for_the_loop():
    def work():
        thread = threading.Thread(target=asyncio.run_coroutine_threadsafe(asyncio.sleep(1), loop).result)
        thread.start()
        thread.join()

    loop = asyncio.get_running_loop()
    yield work


@body(REAL, 1)
async def asgiref_round_trip():
    def work():
        time.sleep(REAL_S)
        async_to_sync(asyncio.sleep)(1)

    await sync_to_async(work)()


@body(REAL, None)
async def polls_the_real_clock():
    end_s = time.monotonic() + 0.1
    while time.monotonic() < end_s:  # noqa: ASYNC110 - the point of this test
        await asyncio.sleep(0.05)


@body(REAL, None)
async def sleeps_until_a_real_instant():
    end_s = time.monotonic() + 0.2
    while (left_s := end_s - time.monotonic()) > 0:  # noqa: ASYNC110 - the same
        await asyncio.sleep(left_s)


@body(REAL, None)
async def polls_a_thread():
    (thread := threading.Timer(REAL_S, int)).start()
    while thread.is_alive():  # noqa: ASYNC110 - the same
        await asyncio.sleep(0.01)


@dependency(REAL, 0.01)
async def sleep_in_a_sqlite_transaction():
    async def write():
        async with aiosqlite.connect(f"{folder}/db", timeout=60) as database:
            await database.execute("insert into t values (1)")
            await asyncio.sleep(0.01)
            await database.commit()

    with tempfile.TemporaryDirectory() as folder:
        with closing(sqlite3.connect(f"{folder}/db")) as setup:
            setup.execute("create table t (x)")
        yield write


class Slow(BaseHTTPRequestHandler):
    """Sends the headers and the body of its response after separate delays."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        for part in (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n", b"ok"):
            time.sleep(REAL_S)
            self.wfile.write(part)


@asynccontextmanager
async def requests_to(port, timeout_s):
    async def get():
        assert (await client.get(f"http://127.0.0.1:{port}/")).text == "ok"

    async with httpx.AsyncClient(timeout=timeout_s, trust_env=False, verify=False) as client:  # noqa: S501 - plain HTTP
        yield get


@asynccontextmanager
async def server_thread():
    with ThreadingHTTPServer(("127.0.0.1", 0), Slow) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


@dependency(REAL, 1)
async def httpx_to_the_same_loop():
    async def answer(reader, writer):
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            while await reader.readuntil(b"\r\n\r\n"):
                await asyncio.sleep(1)
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")

    async with (
        await asyncio.start_server(answer, "127.0.0.1") as server,
        requests_to(server.sockets[0].getsockname()[1], 2) as get,
    ):
        yield get


@dependency(REAL, 0)
async def httpx_to_a_thread():
    async with server_thread() as port, requests_to(port, TIGHT_S) as get:
        yield get


SERVER = """
import socket, sys, time
server = socket.socket(fileno=int(sys.argv[1]))
while True:
    with server.accept()[0] as connection:
        connection.recv(1000)
        for part in (b"HTTP/1.1 200 OK\\r\\nConnection: close\\r\\nContent-Length: 2\\r\\n\\r\\n", b"ok"):
            time.sleep(0.01)
            connection.send(part, socket.MSG_NOSIGNAL)
"""


@dependency(REAL, 0)
async def httpx_to_a_process():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd = listener.fileno()
        process = await asyncio.create_subprocess_exec(sys.executable, "-S", "-c", SERVER, str(fd), pass_fds=[fd])
        try:
            async with requests_to(listener.getsockname()[1], TIGHT_S) as get:
                yield get
        finally:
            process.kill()
            await process.wait()


@dependency(REAL, 1)
async def pooled_stream():
    """The loop watches the connection even while it is idle, as with asyncpg, aiohttp and redis-py."""

    async def get():
        async with lock, asyncio.timeout(TIGHT_S):
            writer.write(b"GET / HTTP/1.1\r\n\r\n")
            await reader.readuntil(b"\r\nok")
        await asyncio.sleep(1)

    async with server_thread() as port:
        lock = asyncio.Lock()
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            yield get


@body(REAL, 0)
async def subprocess():
    async with asyncio.timeout(TIGHT_S):
        process = await asyncio.create_subprocess_exec("sleep", str(REAL_S), stdout=asyncio.subprocess.PIPE)
        await process.communicate()


@dependency(REAL, 0)
async def process_pool():
    async def use():
        await asyncio.wait_for(asyncio.get_running_loop().run_in_executor(pool, time.sleep, REAL_S), TIGHT_S)

    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        yield use


def echo(handler):
    return grpc.method_handlers_generic_handler("Echo", {"Say": grpc.unary_unary_rpc_method_handler(handler)})


@asynccontextmanager
async def grpc_server_thread():
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool, [echo(lambda request, _: time.sleep(REAL_S) or request)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            server.stop(None).wait()


@dependency(REAL, 0)
async def grpc_aio_call():
    async def say():
        async with asyncio.timeout(TIGHT_S):
            await channel.unary_unary("/Echo/Say")(b"hi")

    async with grpc_server_thread() as target, grpc.aio.insecure_channel(target) as channel:
        yield say


@dependency(REAL, 0)
async def grpc_sync_call():
    def say():
        channel.unary_unary("/Echo/Say")(b"hi")

    async with grpc_server_thread() as target:
        with grpc.insecure_channel(target) as channel:
            yield say


@dependency(REAL, 0.01)
async def grpc_aio_to_the_same_loop():
    async def answer(request, _):
        await asyncio.sleep(0.01)
        return request

    async def say():
        await channel.unary_unary("/Echo/Say")(b"hi")

    server = grpc.aio.server(handlers=[echo(answer)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            yield say
    finally:
        await server.stop(None)
