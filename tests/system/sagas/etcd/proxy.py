"""A gRPC proxy that injects one fault into one unary call."""

import grpc

FAULTS = ("lose request", "lose reply", "delay", "repeat")


class FaultyProxy(grpc.GenericRpcHandler):
    """Forwards bytes. `methods` lists the calls since `inject`."""

    def __init__(self, channel):
        self._channel = channel
        self.inject("", 0)

    def inject(self, fault, position):
        """Apply the fault to the call at this position, counted from now."""
        self._fault = fault
        self._position = position
        self._delayed = []
        self.methods = []

    async def deliver_delayed(self):
        for method, request in self._delayed:
            await self._channel.unary_unary(method)(request).code()

    def service(self, details):
        async def handle(request, context):
            fault = self._fault if len(self.methods) == self._position else ""
            self.methods.append(details.method.rpartition("/")[2])
            send = self._channel.unary_unary(details.method)

            if fault == "delay":
                self._delayed.append((details.method, request))
            if fault in ("lose reply", "repeat"):
                await send(request).code()
            if fault not in ("", "repeat"):
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the proxy has lost its connection")

            try:
                return await send(request)
            except grpc.aio.AioRpcError as error:
                await context.abort(error.code(), error.details())

        return grpc.unary_unary_rpc_method_handler(handle) if details.method.startswith("/etcdserverpb.") else None
