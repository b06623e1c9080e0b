"""The ASGI application, which checks, routes and counts requests. The gateway and the web console both use it."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from email.utils import formatdate
from time import monotonic

from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from kvbus.errors import ClientError
from kvbus.gateway.http.access import check_host, check_origin
from kvbus.gateway.http.operation import Call, Operation
from kvbus.gateway.http.responses import SAFETY_HEADERS, Refused, error_code, error_response
from kvbus.gateway.metrics import Metrics
from kvbus.gateway.users import User

MAX_HEAD_BYTES = 32 << 10
HEAD_TOO_LARGE = f"the request line and the headers may have at most {MAX_HEAD_BYTES} bytes together"


@dataclass(frozen=True, slots=True)
class App:
    """An HTTP API.

    Attributes:
        operations: The operations that need a user.
        pages: The responses to a GET of these paths. They need no password, so they must not contain stored data.
        identify: Returns the user of a request, or raises a ``ClientError``.
        hosts: The host names to serve besides ``localhost``. None allows all, which is safe only with passwords.
        metrics: The metrics that count the requests.
    """

    operations: Sequence[Operation]
    pages: Mapping[str, Callable[[], Response]]
    identify: Callable[[Request], User]
    hosts: Collection[str] | None
    metrics: Metrics

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        started_at, request, name = monotonic(), Request(scope, receive), "other"
        try:
            self._check(request)
            if (page := self.pages.get(scope["path"])) is not None:
                if _served_method(request) != "GET":
                    raise _wrong_method(["GET"])
                response = page()
            else:
                check_origin(request)
                operation, path = self._route(request)
                name, user = operation.name, self.identify(request)
                call = Call(request, user, operation.parse(request, path))
                await operation.check_body(request)
                response = await operation.handle(call)
        except ClientError as error:
            self.metrics.errors.labels("http", error_code(error)).inc()
            response = error_response(error)
        except ClientDisconnect:
            return
        self.metrics.requests.labels("http", name).inc()
        self.metrics.http_seconds.labels(name).observe(monotonic() - started_at)
        for header, value in (*SAFETY_HEADERS.items(), ("date", formatdate(usegmt=True))):
            response.headers.setdefault(header, value)
        await response(scope, receive, send)

    def _check(self, request: Request) -> None:
        # The parser applies the limit only to a head that arrives in several parts.
        target_bytes = len(request.scope["raw_path"]) + len(request.scope["query_string"])
        if target_bytes + sum(len(name) + len(value) for name, value in request.headers.raw) > MAX_HEAD_BYTES:
            raise Refused(431, "too_large", HEAD_TOO_LARGE)
        if self.hosts is not None:
            check_host(request, self.hosts)

    def _route(self, request: Request) -> tuple[Operation, Mapping[str, bytes]]:
        raw_path, method = request.scope["raw_path"], _served_method(request)
        for each in self.operations:
            if each.method == method and (path := each.match(raw_path)) is not None:
                return each, path
        if allowed := [each.method for each in self.operations if each.match(raw_path) is not None]:
            raise _wrong_method(allowed)
        raise Refused(404, "unknown_path", "there is no such path; keys are at /v1/kv/KEYSPACE/KEY")


def _served_method(request: Request) -> str:
    """Return the method that serves a request. HEAD is served like GET, and the server omits the body."""
    return "GET" if request.method == "HEAD" else request.method


def _wrong_method(allowed: list[str]) -> Refused:
    names = ", ".join([*allowed, "HEAD"] if "GET" in allowed else allowed)
    return Refused(405, "wrong_method", f"this path supports only {names}", {"allow": names})
