"""The settings for an S3 bucket: its URL, and the validated ``AWS_`` environment variables."""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from kvbus.errors import ConfigError
from kvbus.system.text_files import decoded

_KEY_ID, _SECRET, _SESSION_TOKEN = "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"
_ENDPOINT, _S3_ENDPOINT, _STS_ENDPOINT = "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL_STS"
_WEB_TOKEN_FILE, _ROLE = "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"
_CONTAINER_URI, _CONTAINER_TOKEN_FILE = "AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"
_CREDENTIAL_SOURCES = (_KEY_ID, _SECRET, _WEB_TOKEN_FILE, _CONTAINER_URI, "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
"""The variables by which obstore selects a source of credentials."""
_PADDING = " \t\r\n\ufeff"
_BUCKET = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:-]*")
_URL = re.compile(
    r"https?://(?P<host>[\w.-]{1,254}|\[[0-9a-fA-F:.]+\])(:(?P<port>\d{1,5}))?(/[\w.~%/:@+=,?&-]*)?", re.ASCII
)
_AMAZON_DOMAIN = re.compile(r"\.amazonaws\.(com|com\.cn|eu)$")
_AMAZON_REGION = re.compile(rf"[.-](([a-z]{{2}}|eusc)(-[a-z]+)+-\d+)(\.vpce)?{_AMAZON_DOMAIN.pattern}")


@dataclass(frozen=True, slots=True)
class BucketSettings:
    """Everything that obstore needs to reach a bucket.

    Attributes:
        variables: The only ``AWS_`` variables that obstore may see. They name exactly one complete source of
            credentials, because obstore otherwise queries a cloud metadata service.
        certificates: Additional certificate authorities, in PEM format.
    """

    bucket: str
    prefix: str
    endpoint: str
    variables: Mapping[str, str] = field(repr=False)
    certificates: str | None = None

    @property
    def has_fixed_credentials(self) -> bool:
        """Whether the credentials are an access key, which obstore cannot renew."""
        return _KEY_ID in self.variables


def split_bucket_url(url: str) -> tuple[str, str]:
    """Return the bucket and the prefix of an ``s3://`` URL.

    Raises:
        ConfigError: The URL is invalid.
    """
    bucket, _, prefix = url.removeprefix("s3://").partition("/")
    prefix = prefix.strip("/")
    if not bucket:
        raise ConfigError("the URL names no bucket; use s3://BUCKET/PREFIX")
    if _BUCKET.fullmatch(bucket) is None:
        raise ConfigError("the URL has no valid bucket name; use s3://BUCKET/PREFIX, without credentials")
    if prefix and any(part in ("", ".", "..") for part in prefix.split("/")):
        raise ConfigError("the URL's prefix has an empty, '.' or '..' segment; use s3://BUCKET/PREFIX")
    return bucket, prefix


def bucket_settings(url: str, environment: Mapping[str, str]) -> BucketSettings:
    """Return the settings for ``url``. Whitespace around a variable is ignored, and an empty variable counts as unset.

    Raises:
        ConfigError: The URL is invalid, or a variable is missing or invalid.
    """
    bucket, prefix = split_bucket_url(url)
    stripped = {name: value.strip(_PADDING) for name, value in environment.items() if name.startswith("AWS_")}
    provided = {name: value for name, value in stripped.items() if value}
    endpoint_name = _S3_ENDPOINT if _S3_ENDPOINT in provided else _ENDPOINT
    has_pod_credentials = _WEB_TOKEN_FILE in provided or _CONTAINER_URI in provided
    uses_access_key = _KEY_ID in provided or _SECRET in provided or not has_pod_credentials
    required = (endpoint_name, _KEY_ID, _SECRET) if uses_access_key else (endpoint_name,)
    if missing := [name for name in required if name not in provided]:
        raise ConfigError(f"s3:// needs an explicit endpoint and credentials; set {', '.join(missing)}")
    for name in (_KEY_ID, _SESSION_TOKEN, "AWS_REGION", "AWS_DEFAULT_REGION"):
        _check_header(provided.get(name, ""), name)
    endpoint, host = provided[endpoint_name], _host(provided[endpoint_name], endpoint_name)
    # A regional endpoint accepts only its own region, but AWS_REGION in a pod is the region of the Kubernetes cluster.
    regional = _AMAZON_REGION.search(host)
    region = regional[1] if regional else provided.get("AWS_REGION") or provided.get("AWS_DEFAULT_REGION", "us-east-1")
    if uses_access_key:
        credentials = {_KEY_ID: provided[_KEY_ID], _SECRET: provided[_SECRET]}
    elif _WEB_TOKEN_FILE in provided:
        # Other stores serve STS at their S3 endpoint, and their tokens must not be sent to Amazon.
        amazon = _AMAZON_DOMAIN.search(host)
        credentials = _web_identity(provided, f"https://sts.{region}{amazon[0]}" if amazon else endpoint)
    else:
        credentials = _container_credentials(provided)
    others = {name: value for name, value in provided.items() if name not in _CREDENTIAL_SOURCES}
    variables = {**others, **credentials, _S3_ENDPOINT: endpoint, "AWS_REGION": region}
    uses_tls = variables.get(_STS_ENDPOINT, "").startswith("https://") or endpoint.startswith("https://")
    return BucketSettings(bucket, prefix, endpoint, variables, _certificates(provided) if uses_tls else None)


def _web_identity(variables: Mapping[str, str], default_sts: str) -> dict[str, str]:
    if _ROLE not in variables:
        raise ConfigError(f"{_WEB_TOKEN_FILE} needs a role to assume; set {_ROLE}")
    sts = variables.get(_STS_ENDPOINT, default_sts)
    _host(sts, _STS_ENDPOINT)
    if not sts.startswith("https://"):
        raise ConfigError(f"a web identity token is sent only over TLS; set {_STS_ENDPOINT} to an https:// URL")
    _read(variables, _WEB_TOKEN_FILE)
    return {_WEB_TOKEN_FILE: variables[_WEB_TOKEN_FILE], _STS_ENDPOINT: sts}


def _container_credentials(variables: Mapping[str, str]) -> dict[str, str]:
    _host(variables[_CONTAINER_URI], _CONTAINER_URI)
    if _CONTAINER_TOKEN_FILE in variables:
        token = _read(variables, _CONTAINER_TOKEN_FILE).decode(errors="replace")
        _check_header(token, f"the file in {_CONTAINER_TOKEN_FILE}")
    elif "AWS_CONTAINER_AUTHORIZATION_TOKEN" in variables:
        raise ConfigError(
            f"AWS_CONTAINER_AUTHORIZATION_TOKEN is not supported; use a token file, and set {_CONTAINER_TOKEN_FILE}"
        )
    # obstore ignores the URI unless it also gets a token file.
    return {
        _CONTAINER_URI: variables[_CONTAINER_URI],
        _CONTAINER_TOKEN_FILE: variables.get(_CONTAINER_TOKEN_FILE, os.devnull),
    }


def _certificates(variables: Mapping[str, str]) -> str | None:
    if "AWS_CA_BUNDLE" not in variables:
        return None
    try:
        text = decoded(_read(variables, "AWS_CA_BUNDLE"))
    except UnicodeError:
        text = ""
    if "-----BEGIN CERTIFICATE-----" not in text:
        raise ConfigError(f"AWS_CA_BUNDLE: {variables['AWS_CA_BUNDLE']} has no certificate; name a file in PEM format")
    return text


def _read(variables: Mapping[str, str], name: str) -> bytes:
    try:
        return Path(variables[name]).read_bytes()
    except OSError as error:
        raise ConfigError(f"{name}: cannot read {variables[name]}: {error.strerror}; name a readable file") from error


def _host(url: str, name: str) -> str:
    match = _URL.fullmatch(url)
    if match is None or int(match["port"] or 0) > 65535:
        raise ConfigError(f"{name} is not a valid URL; write https://HOST[:PORT] or http://HOST[:PORT]")
    return match["host"].lower()


def _check_header(value: str, name: str) -> None:
    """Reject a value that is not valid in an HTTP header, because obstore would panic."""
    if not (value.isascii() and value.isprintable()):
        raise ConfigError(f"{name} contains a line break or another character that is not printable ASCII; remove it")
