"""The schema of the configuration file, and the error messages for invalid keys.

A key comes from the TOML file or from the environment variable ``KVBUS_SECTION__KEY``, which takes precedence. A
variable's value uses TOML syntax, except that text needs no quotes. The readers raise ``ConfigError`` for an unusable
file, and for an unknown, missing or invalid key. The message names the key and its source.

pydantic-settings is not used, because it ignores unknown sections in the environment, cannot report the source of an
invalid value, and would add 0.3 s to every start. Source: docs/reference/configuration.md.
"""

import re
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Literal, NamedTuple, cast, get_args, get_origin

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ByteSize,
    ConfigDict,
    Discriminator,
    Field,
    Tag,
    TypeAdapter,
    ValidationError,
)

from kvbus.core.capabilities import Capabilities
from kvbus.core.health.signals import DEFAULT_FAILURE_TIMEOUT_MS, MAX_FAILURE_TIMEOUT_MS
from kvbus.core.history import MAX_HISTORY_MS, MIN_HISTORY_MS, find_history_conflict
from kvbus.core.keyspace import DEFAULT_KEYSPACE, MAX_QUOTA_BYTES, MAX_VALUE_BYTES
from kvbus.errors import ConfigError
from kvbus.plugins import mode_name
from kvbus.system.text_files import settings_text

ENVIRONMENT_PREFIX = "KVBUS_"
_SEPARATOR = "__"
_MIN_REPAIR_BYTES_S = 64 << 10
_SINGLE_SIZE = re.compile(r"[\d_]+(\.0+)?|(\d*\.)?\d+\s*[A-Za-z]\D*")
"""``ByteSize`` ignores the rest of a text, so it would read ``1,5GB`` as one byte and ``1GB 500MB`` as 1 GB."""


def parse_size(text: str) -> int:
    """Return the bytes in a size such as ``10GB``, ``10G``, ``512MiB`` or, as Kubernetes writes it, ``512Mi``.

    Raises:
        ValueError: The text is not a size.
    """
    text = text.strip()
    if _SINGLE_SIZE.fullmatch(text):
        with suppress(ValidationError):
            return int(TypeAdapter(ByteSize).validate_python(f"{text}B" if text.endswith(("i", "I")) else text))
    raise ValueError('should be a number of bytes, or a size such as "10GB" or "1.5GiB"')


def _size_in_bytes(given: object) -> object:
    return parse_size(given) if isinstance(given, str) else given


Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9_.-]{1,64}$")]
_Replicas = Annotated[int, Field(ge=1, le=255)]
Replicas = Annotated[
    Annotated[_Replicas, Tag("number")] | Annotated[dict[Name, _Replicas], Tag("table")],
    Discriminator(lambda value: "table" if isinstance(value, dict) else "number"),
]
Level = Literal["one", "quorum", "all", "local_one", "local_quorum", "each_quorum"]
Quorum = Annotated[
    Annotated[_Replicas, Tag("number")] | Annotated[Level, Tag("level")],
    Discriminator(lambda value: "level" if isinstance(value, str) else "number"),
]
Weight = Annotated[float, Field(gt=0, allow_inf_nan=False)]
_Bytes = Annotated[int, BeforeValidator(_size_in_bytes)]
"""Bytes, as a number or as text with a unit: ``"256MiB"``, ``"1GB"``."""
Size = Annotated[_Bytes, Field(ge=1 << 20, le=1 << 50)]
Quota = Annotated[_Bytes, Field(ge=0, le=MAX_QUOTA_BYTES)]


class Section(BaseModel):
    """An immutable TOML table that rejects unknown keys and does not convert types implicitly."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)


class NodeSection(Section):
    """``[node]``: this node's identity and data directory."""

    name: Name
    data_dir: str = Field(min_length=1)
    dc: Name | None = None
    rack: Name | None = None
    weight: Weight | None = None
    host: str | None = Field(default=None, pattern=r"^[A-Za-z0-9_.:-]+$")
    """The host that a joining node advertises when it listens on all addresses of its machine."""
    client_domain: str | None = Field(default=None, pattern=r"^[A-Za-z0-9_-][A-Za-z0-9_.-]*$")
    failure_timeout_ms: int = Field(
        default=DEFAULT_FAILURE_TIMEOUT_MS, ge=DEFAULT_FAILURE_TIMEOUT_MS, le=MAX_FAILURE_TIMEOUT_MS
    )


class ListenSection(Section):
    """``[listen]``: the addresses that this node binds."""

    client: str = "tcp://127.0.0.1:7400"
    peer: str = "tcp://127.0.0.1:7401"
    gossip: str = "tcp://127.0.0.1:7402"
    http: str = "127.0.0.1:7403"


class MemberEntry(Section):
    """One entry of ``[cluster] initial_members``: the addresses at which the others reach a node."""

    name: Name
    client: str
    peer: str
    gossip: str
    dc: Name = "dc1"
    rack: Name = "r1"
    weight: Weight = 1.0
    witness: bool = False


class ClusterSection(Section):
    """``[cluster]``: the cluster-wide settings, and how this node finds the other members."""

    name: Name = "kvbus"
    partitions: int = Field(default=64, ge=1, le=65_536)
    raft_groups: int | None = None
    replicas: Replicas = 3
    copysets: bool = False
    leader_dc: Name | None = None
    initial_members: list[MemberEntry] | None = None
    join: list[str] | None = None
    rejoin: bool = False
    existing: bool = True


def _check_history_ms(history_ms: int) -> int:
    if 0 < history_ms < MIN_HISTORY_MS:
        raise ValueError(f"should be {MIN_HISTORY_MS} or more, or 0 for no history")
    return history_ms


class KeyspaceSection(Section):
    """``[keyspaces.NAME]``: a keyspace's mode, placement, limits, quorums and conflict resolution."""

    mode: Annotated[Name, AfterValidator(mode_name)] = "ap"
    placement: Literal["keys", "tags", "one"] = "keys"
    typed: bool = False
    value_bytes: int = Field(default=0, ge=0, le=MAX_VALUE_BYTES)
    quota_bytes: Quota = 0
    history_ms: Annotated[int, Field(ge=0, le=MAX_HISTORY_MS), AfterValidator(_check_history_ms)] = 0
    r: Quorum | None = None
    w: Quorum | None = None
    availability: Literal["always", "quorum"] = "always"
    conflicts: Literal["siblings", "newest"] = "siblings"

    def unsupported(self, mode: str, capabilities: Capabilities, *, is_typed: bool) -> Iterator[tuple[str, str]]:
        """Yield each key that a keyspace of ``mode`` cannot have, with the reason and the fix."""
        for key in capabilities.rejected_settings(self.model_fields_set):
            yield key, f"{capabilities.describe_settings(mode)}; remove this setting"
        if self.placement != "keys" and not capabilities.supports_placement:
            yield "placement", f"mode {mode} supports only placement keys; remove this setting"
        if self.typed and not capabilities.supports_typed:
            yield "typed", f"mode {mode} has no typed keyspaces; remove this setting"
        if is_typed and "conflicts" in self.model_fields_set:
            yield "conflicts", "a typed keyspace merges concurrent writes by their type; remove this setting"
        if self.history_ms and (
            conflict := find_history_conflict(mode, is_typed=is_typed, quota_bytes=self.quota_bytes)
        ):
            yield "history_ms", f"{conflict}; remove this setting"


class DurabilitySection(Section):
    """``[durability]``: when an acknowledged write is fsynced."""

    sync: Literal["batch", "interval", "none"] = "batch"
    interval_ms: int = Field(default=1000, ge=1)


class StorageSection(Section):
    """``[storage]``: the storage engine, its memory budget, flushes and compaction. See EngineSettings."""

    engine: Name = "lsm"
    memory_budget: Size = 256 << 20
    compression: Literal["lz4", "zstd", "none"] = "lz4"
    flush_age_s: float = Field(default=3600, gt=0, allow_inf_nan=False)
    compaction_rate: Size = 64 << 20


def _check_repair_rate(bytes_s: int) -> int:
    if 0 < bytes_s < _MIN_REPAIR_BYTES_S:
        raise ValueError('should be "64KiB" or more, or 0 for no limit')
    return bytes_s


class RepairSection(Section):
    """``[repair]``: anti-entropy, limits on background work, and the retention of deleted and expired keys."""

    every_s: float = Field(default=10, ge=0.1, allow_inf_nan=False)
    tombstone_grace_s: float = Field(default=600, ge=1, allow_inf_nan=False)
    between_dcs: Annotated[_Bytes, Field(ge=0, le=1 << 50), AfterValidator(_check_repair_rate)] = 0
    cpu_share: float = Field(default=1, ge=0.01, le=1, allow_inf_nan=False)


class GossipSection(Section):
    """``[gossip]``: the gossip interval, which must be the same on every member."""

    every_s: float = Field(default=1, ge=0.1, le=60, allow_inf_nan=False)


class LimitsSection(Section):
    """``[limits]``: the configurable limits. :class:`kvbus.ports.mode.Limits` lists all limits."""

    value_bytes: int = Field(default=10_240, ge=1, le=MAX_VALUE_BYTES)
    pending_ops: int = Field(default=65_536, ge=1)
    siblings: int = Field(default=100, ge=2, le=1000)


class SecuritySection(Section):
    """``[security]``: the directory of the cluster's credentials (``keys``).

    Without credentials, ``insecure`` allows unencrypted connections on addresses other than loopback.
    ``credentials_removed`` allows a data directory that has had credentials to be served without them.
    """

    insecure: bool = False
    keys: str = ""
    credentials_removed: bool = False


class FaultsSection(Section):
    """``[faults]``: whether this node accepts fault-injection commands."""

    enabled: bool = False


class Settings(Section):
    """The whole file."""

    node: NodeSection
    listen: ListenSection = ListenSection()
    cluster: ClusterSection = ClusterSection()
    keyspaces: dict[Name, KeyspaceSection] = Field(default_factory=dict[str, KeyspaceSection])
    durability: DurabilitySection = DurabilitySection()
    storage: StorageSection = StorageSection()
    repair: RepairSection = RepairSection()
    gossip: GossipSection = GossipSection()
    limits: LimitsSection = LimitsSection()
    security: SecuritySection = SecuritySection()
    faults: FaultsSection = FaultsSection()


Location = tuple[str | int, ...]
"""A key's path in the file, such as ``("cluster", "initial_members", 0, "name")``."""


class Origin(NamedTuple):
    """The sources of the settings, for error messages: the file, and the environment variables by key path."""

    path: Path
    variables: Mapping[Location, str]

    def error(self, location: Location, problem: str) -> ConfigError:
        """Return the error that names the file or variable, the key at ``location`` and the ``problem``."""
        for length in range(len(location), 0, -1):
            variable = self.variables.get(location[:length])
            if variable is not None:
                return ConfigError(f"{variable} in the environment: {problem}")
        return self.absent(location, problem)

    def absent(self, location: Location, problem: str) -> ConfigError:
        """Return an error that names the file and the key at ``location``, for example for a missing key."""
        return ConfigError(f"{self.path}: {_format_location(location)}: {problem}")


def read_settings(path: Path, environ: Mapping[str, str]) -> tuple[Settings, Origin]:
    """Read the file at ``path``, apply the ``KVBUS_SECTION__KEY`` overrides and validate each key individually."""
    tables = read_toml(path)
    if tables.get("keyspaces", {}) == {}:
        # Keyspaces from the environment are added to the implicit default keyspace and do not replace it.
        tables["keyspaces"] = {DEFAULT_KEYSPACE: {}}
    origin = Origin(path, _overlay(tables, environ))
    try:
        return Settings.model_validate(tables), origin
    except ValidationError as error:
        raise _first_problem(error, origin) from None


def read_keyspaces(path: Path) -> dict[str, KeyspaceSection]:
    """Read only the ``[keyspaces]`` of the file at ``path``. Other sections may be absent, but not misspelt."""
    tables = {
        key: each for key, each in read_toml(path).items() if key not in Settings.model_fields or key == "keyspaces"
    }
    return keyspaces_in(tables, path)


def keyspaces_in(tables: Mapping[str, object], path: Path) -> dict[str, KeyspaceSection]:
    """Validate the ``[keyspaces]`` among ``tables``. An error names ``path`` as their source."""
    try:
        return Settings.model_validate({**tables, "node": {"name": "any", "data_dir": "any"}}).keyspaces
    except ValidationError as error:
        raise _first_problem(error, Origin(path, {})) from None


def read_toml(path: Path) -> dict[str, object]:
    try:
        return _parse_toml(settings_text(path))
    except FileNotFoundError:
        raise ConfigError(f"{path} does not exist; name a configuration file with --config") from None
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}; name a TOML file") from error
    except UnicodeError as error:
        raise ConfigError(f"{path} cannot be read: {error}") from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path} is not TOML: {error}; fix it there") from error
    except ValueError as error:
        raise ConfigError(f"{path} has a number with too many digits; fix it there") from error
    except RecursionError as error:
        raise ConfigError(f"{path} is nested too deeply for a configuration; fix it there") from error


def _parse_toml(text: str) -> dict[str, object]:
    tables = tomllib.loads(text)
    # The parser refuses a huge number only if it is decimal, but no error message could print any of them.
    repr(tables)
    return tables


def _overlay(tables: dict[str, object], environ: Mapping[str, str]) -> dict[Location, str]:
    """Put each ``KVBUS_SECTION__KEY`` variable into ``tables``. Return a mapping from key paths to those variables."""
    variables: dict[Location, str] = {}
    for variable in sorted(environ):
        if not variable.startswith(ENVIRONMENT_PREFIX) or _SEPARATOR not in variable:
            continue
        path = variable.removeprefix(ENVIRONMENT_PREFIX).lower().split(_SEPARATOR)
        table = tables
        for depth, part in enumerate(path[:-1]):
            path[depth] = part = _matching_key(part, table)
            if part not in table:
                variables[tuple(path[: depth + 1])] = variable
            table = _inner(table, part, variable)
        table[path[-1]] = _value(path, environ[variable])
        variables[tuple(path)] = variable
    return variables


def _matching_key(part: str, table: Mapping[str, object]) -> str:
    """Return the key of ``table`` that matches ``part`` ignoring case, because variable names do not preserve case."""
    return next((key for key in table if key.lower() == part), part)


def _inner(table: dict[str, object], part: str, variable: str) -> dict[str, object]:
    inner = table.setdefault(part, {})
    if not isinstance(inner, dict):
        raise ConfigError(f"{variable} in the environment: {part} is not a table")
    return cast("dict[str, object]", inner)


def _value(path: list[str], text: str) -> object:
    """Parse a variable's value as TOML. Return the text unchanged if the key holds text or if parsing fails."""
    annotation = _annotation(path)
    if annotation is str:
        return text
    try:
        parsed = _parse_toml(f"value = {text}")
    except ValueError, RecursionError:
        return text
    return parsed["value"] if len(parsed) == 1 else text


def _annotation(path: list[str]) -> object:
    model: type[BaseModel] = Settings
    if path[0] == "keyspaces" and len(path) == 3:
        model, path = KeyspaceSection, path[2:]
    for part in path[:-1]:
        field = model.model_fields.get(part)
        if field is None or not isinstance(field.annotation, type) or not issubclass(field.annotation, BaseModel):
            return None
        model = field.annotation
    field = model.model_fields.get(path[-1])
    if field is None:
        return None
    kinds = [kind for kind in get_args(field.annotation) if kind is not type(None)] or [field.annotation]
    return str if all(kind is str or _is_text(kind) for kind in kinds) else None


def _is_text(kind: object) -> bool:
    return isinstance(kind, str) or (get_origin(kind) is Annotated and get_args(kind)[0] is str)


def _first_problem(error: ValidationError, origin: Origin) -> ConfigError:
    problems = error.errors(include_url=False)
    # A misspelt key often also causes a missing-key error. The misspelling is the more useful one to report.
    first = next((each for each in problems if each["type"] == "extra_forbidden"), problems[0])
    location = first["loc"]
    if location[:2] == ("cluster", "replicas"):
        location = location[:2] + location[3:]
    if location[:1] == ("keyspaces",):
        location = location[:3]
    if location[-1] == "[key]":
        location = location[:-1]
    more = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
    if first["type"] == "missing":
        variable = ENVIRONMENT_PREFIX + _SEPARATOR.join(map(str, location)).upper()
        instead = f", or set {variable}" if len(location) == 2 else ""
        return origin.absent(location, f"is missing; add it{instead}{more}")
    return origin.error(
        location, _problem(first["type"], first["msg"], location, cast("object", first["input"])) + more
    )


def _problem(kind: str, message: str, location: Location, value: object) -> str:
    name = str(location[-1])
    if kind == "extra_forbidden":
        known = list(_section_at(location[:-1]).model_fields)
        close = get_close_matches(name, known, 1)
        fix = f"did you mean {close[0]}?" if close else f"known here: {', '.join(known)}"
        return f"unknown {'section' if len(location) == 1 else 'key'} {name}; {fix}"
    if kind == "string_pattern_mismatch":
        return f"{value!r} is not a valid name; use 1 to 64 of A-Z a-z 0-9 _ . -"
    if kind == "model_type":
        return f"{value!r} is wrong: it should be a table of settings"
    if kind == "literal_error" and name in ("r", "w"):
        message = message.replace(" be ", " be a number, written without quotes, or ", 1)
    reason = message.removeprefix("Input").removeprefix("String").removeprefix("Value error,")
    return f"{value!r} is wrong: it {reason.lstrip()}"


def _section_at(location: Location) -> type[BaseModel]:
    if not location:
        return Settings
    if location[:1] == ("keyspaces",):
        return KeyspaceSection
    if location[:2] == ("cluster", "initial_members"):
        return MemberEntry
    annotation = Settings.model_fields[str(location[0])].annotation
    return cast("type[BaseModel]", annotation)


def _format_location(location: Location) -> str:
    """Format a key path as it appears in the file: ``[cluster] partitions``, ``[keyspaces.default] w``."""
    parts = [str(part) for part in location]
    if parts[0] == "keyspaces":
        return f"[{'.'.join(parts[:2])}] {' '.join(parts[2:])}".rstrip()
    if len(parts) == 1:
        return f"[{parts[0]}]"
    if len(location) > 2 and isinstance(location[2], int):
        parts = [parts[0], f"{parts[1]}[{location[2]}]", *parts[3:]]
    return f"[{parts[0]}] {' '.join(parts[1:])}"
