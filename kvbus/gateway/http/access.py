"""The checks that decide who may send a request: the bearer token, and the rules against foreign web pages.

Source: docs/guides/gateway.md, "Security".
"""

import re
from collections.abc import Collection
from ipaddress import ip_address

from starlette.requests import Request

from kvbus.gateway.http.responses import Refused
from kvbus.gateway.users import User, Users

_AUTHORITY = re.compile(r"(?:\[([0-9a-f:.]+)\]|([\w.-]+?)\.?)(?::[0-9]*)?", re.ASCII)


def check_host(request: Request, names: Collection[str]) -> None:
    """Reject a host name other than ``localhost`` and ``names``.

    With DNS rebinding, a web page makes its own name resolve to this machine, and the browser then treats the gateway
    as the page's origin. Such a request still carries the page's name. An IP address cannot be rebound.
    """
    # HTTP/1.0 has no Host header, but every browser sends one.
    match = _AUTHORITY.fullmatch(request.headers.get("host", "localhost").lower())
    host = (match[1] or match[2]) if match else ""
    if host == "localhost" or host in names:
        return
    try:
        ip_address(host)
    except ValueError:
        advice = "use the gateway's IP address, or start it with --allow-host NAME"
        raise Refused(403, "wrong_host", f"the gateway does not serve the host {host[:80]!r}; {advice}") from None


def check_origin(request: Request) -> None:
    """Reject a request that a browser has sent for a page of another origin."""
    headers = request.headers
    # The browser's own verdict holds even if a proxy has changed Host. Browsers send it only to localhost and over
    # HTTPS, so a page cannot obtain it by DNS rebinding.
    if (site := headers.get("sec-fetch-site", "none")) == "same-origin":
        return
    host = headers.get("host", "").lower()
    # Both schemes are accepted, because a proxy may terminate TLS.
    is_same_origin = all(
        origin.lower() in (f"http://{host}", f"https://{host}") for origin in headers.getlist("origin")
    )
    # Browsers send no Origin for images, scripts and links.
    if not is_same_origin or site != "none":
        advice = "call it from your server, or make your proxy pass on the Host header"
        raise Refused(403, "cross_origin", f"web pages of other origins may not use kvbus; {advice}")


def bearer_token(request: Request) -> bytes:
    """Return the token in the Authorization header, which is empty if there is none."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token.strip().encode("latin-1") if scheme.lower() == "bearer" else b""


def unauthenticated(message: str) -> Refused:
    return Refused(401, "unauthenticated", message, {"www-authenticate": "Bearer"})


def authenticate(request: Request, users: Users) -> User:
    """Return the user who has sent a request."""
    user = users.anonymous or users.authenticate(bearer_token(request))
    if user is None:
        raise unauthenticated("send a password from the gateway's users file as Authorization: Bearer PASSWORD")
    return user
