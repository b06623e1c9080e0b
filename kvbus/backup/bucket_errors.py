"""The causes of failed S3 requests. obstore reports the HTTP status and the transport error only as text."""

import re
from dataclasses import dataclass
from html import unescape

from kvbus.errors import ConfigError

_STATUS = re.compile(r"non-2xx status code: (\d{3})")
_CERTIFICATE = re.compile(r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)")
_TRANSPORT_CAUSE = re.compile(
    r'message: "([^"]+)"|error: "([^"]+)"|\b(TimedOut|InvalidContentType|IncompleteMessage)\b'
)
_EXPECTED_REGION = re.compile(r"expecting '([\w-]+)'")
_TRANSIENT_CODE = re.compile(
    r"<Code>(RequestTimeout|Throttl|RequestThrottled|RequestLimitExceeded|SlowDown|PriorRequestNotComplete"
    r"|IDPCommunicationError)"
)
"""The beginnings of the error codes of S3 and STS that Amazon's SDKs retry, even if the status is 400."""
_DEFAULT_ADVICE = "check the endpoint, the bucket and the credentials"
_MAX_CAUSE_LENGTH = 400


class ExpiredCredentials(ConfigError):
    """The store's credentials have expired, and this process cannot renew them."""


@dataclass(frozen=True, slots=True)
class Failure:
    """A failed request.

    Attributes:
        message: The cause and its remedy.
        status: The HTTP status, or 0 if there was no response.
        is_transient: Whether the same request may succeed later.
        has_expired_token: Whether the session token has expired.
    """

    message: str
    status: int = 0
    is_transient: bool = False
    has_expired_token: bool = False


def diagnose(error: BaseException) -> Failure:
    """Return the failure that an exception of obstore describes."""
    summary, _, details = str(error).partition("\n\nDebug source")
    if status := _STATUS.search(summary):
        return _http_failure(int(status[1]), summary)
    if certificate := _CERTIFICATE.search(details):
        if certificate[1] == "CaUsedAsEndEntity":
            return Failure(
                "the server's TLS certificate is marked as a certificate authority; give the server one with "
                "basicConstraints=CA:FALSE, and set AWS_CA_BUNDLE to that certificate or to its issuer"
            )
        return Failure(
            f"the server's TLS certificate was rejected ({certificate[1]}); check its host name and its expiry date, "
            "and for a private certificate authority, set AWS_CA_BUNDLE to the authority's PEM file"
        )
    if "redirect without LOCATION" in summary:
        return Failure("the bucket is in another region; set AWS_ENDPOINT_URL and AWS_REGION for that region", 301)
    if "HTTP error" not in summary:
        return Failure(f"{_shortened(summary)}; {_DEFAULT_ADVICE}")
    match = _TRANSPORT_CAUSE.search(details)
    cause = next(filter(None, match.groups())) if match else "no response"
    if cause == "InvalidContentType":
        return Failure("the server does not use TLS; check the scheme and the port of the endpoint")
    return Failure(f"{_request(summary)} failed: {cause}; check the endpoint and the network", is_transient=True)


def _http_failure(status: int, summary: str) -> Failure:
    code, text = (re.search(f"<{tag}>([^<]*)</{tag}>", summary) for tag in ("Code", "Message"))
    cause = summary
    if code and text:
        cause = f"{_request(summary)} failed with {status} {code[1]}: {unescape(text[1]).rstrip('.')}"
    is_transient = status in (408, 429) or (status >= 500 and status != 501) or bool(_TRANSIENT_CODE.search(summary))
    advice = "try again later" if is_transient else _DEFAULT_ADVICE
    if status == 400 and text and "region" in text[1].lower():
        expected = _EXPECTED_REGION.search(cause)
        advice = f"set AWS_REGION={expected[1]}" if expected else "set AWS_REGION to the bucket's region"
    elif code and code[1] == "RequestTimeTooSkewed":
        advice = "correct this machine's clock"
    if has_expired_token := code is not None and code[1] in ("ExpiredToken", "TokenRefreshRequired"):
        advice = "renew the credentials, and start the command again"
    return Failure(f"{_shortened(cause)}; {advice}", status, is_transient, has_expired_token)


def _request(summary: str) -> str:
    """Return the method and the URL of the request. obstore hides the URL for STS, because it contains the token."""
    match = re.search(r"Error performing ([A-Z]+ [^\s?]+)", summary)
    return match[1].replace("POST REDACTED", "the request to STS") if match else "the request"


def _shortened(cause: str) -> str:
    """Limit the length of a cause, which may include a proxy's whole error page, and replace control characters."""
    line = "".join(each if each.isprintable() else " " for each in cause)
    return line if len(line) <= _MAX_CAUSE_LENGTH else f"{line[:_MAX_CAUSE_LENGTH]}…"
