"""The settings of ``kvbus autoscale``, from options or from a TOML file that uses the same names.

Source: docs/operations/autoscaling.md.
"""

import re
from collections.abc import Mapping
from dataclasses import fields
from difflib import get_close_matches
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, ValidationError, model_validator

from kvbus.autoscale.policy import Rules
from kvbus.config.schema import Section
from kvbus.core.addresses import is_address
from kvbus.errors import ConfigError

_DEFAULTS = Rules(min=3, max=3)
_DURATION = re.compile(r"(\d+(?:\.\d+)?)([smh]?)")
_UNITS = {"": 1, "s": 1, "m": 60, "h": 3600}


def _seconds(given: object) -> object:
    """Parse a duration such as ``90s``, ``2m`` or ``1h``. A bare number is in seconds."""
    match = _DURATION.fullmatch(given) if isinstance(given, str) else None
    if isinstance(given, str) and match is None:
        raise ValueError("should be a duration such as 90s, 2m or 1h")
    return float(match[1]) * _UNITS[match[2]] if match else given


def _address(given: str) -> str:
    if not is_address(given, lowest_port=0):
        raise ValueError("should be HOST:PORT, such as 127.0.0.1:7404")
    return given


_PROVIDERS_BY_SETTING = {
    "connect": ("command", "kubernetes"),
    "add_command": ("command",),
    "remove_command": ("command",),
    "statefulset": ("kubernetes",),
    "namespace": ("kubernetes",),
}
"""Maps each provider-specific setting to the providers that accept it."""

Seconds = Annotated[float, Field(gt=0, allow_inf_nan=False), BeforeValidator(_seconds)]
Share = Annotated[float, Field(gt=0, lt=1)]


class AutoscaleSettings(Section):
    """All autoscaler settings. Names in the file may contain hyphens, as the options do."""

    provider: Literal["local", "command", "kubernetes"]
    min: int = Field(default=_DEFAULTS.min, ge=1)
    max: int = Field(ge=1)
    target: Share = _DEFAULTS.target
    disk_target: Share = _DEFAULTS.disk_target
    out_after: Seconds = _DEFAULTS.out_after
    in_after: Seconds = _DEFAULTS.in_after
    pause: Seconds = _DEFAULTS.pause
    every: Seconds = 10.0
    dir: str | None = None
    connect: str | None = None
    http: Annotated[str, AfterValidator(_address)] | None = None
    add_command: str = ""
    remove_command: str = ""
    statefulset: str = "kvbus"
    namespace: str = "default"
    dry_run: bool = False

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if self.max < self.min:
            raise ValueError(f"max ({self.max}) is less than min ({self.min})")
        for name in sorted(self.model_fields_set & _PROVIDERS_BY_SETTING.keys()):
            if self.provider not in _PROVIDERS_BY_SETTING[name]:
                raise ValueError(
                    f"{_option(name)} is for provider {' or '.join(_PROVIDERS_BY_SETTING[name])}, not {self.provider}"
                )
        if self.dir and self.connect:
            raise ValueError("--dir and --connect are mutually exclusive; specify only one")
        return self

    @property
    def rules(self) -> Rules:
        """The parameters for the scaling policy."""
        return Rules(**self.model_dump(include={each.name for each in fields(Rules)}))


def autoscale_settings(file: Mapping[str, object], options: Mapping[str, object]) -> AutoscaleSettings:
    """Merge the command-line options over the file's settings, and validate the result.

    Raises:
        ConfigError: A setting is unknown, missing or invalid. The message refers to it by its option name.
    """
    given = {name.replace("-", "_"): value for name, value in file.items()}
    given |= {name: value for name, value in options.items() if value is not None}
    try:
        return AutoscaleSettings.model_validate(given)
    except ValidationError as error:
        problems = error.errors(include_url=False)
        # A misspelt name often causes a "missing" error too. The misspelling is the more useful one to report.
        first = next((each for each in problems if each["type"] == "extra_forbidden"), problems[0])
        name = "".join(map(str, first["loc"][:1]))
        where = f"{_option(name)}: " if name else ""
        raise ConfigError(f"{where}{_problem(first['type'], first['msg'], name)}") from None


def _option(name: str) -> str:
    return f"--{name}".replace("_", "-")


def _problem(kind: str, message: str, name: str) -> str:
    if kind == "extra_forbidden":
        close = get_close_matches(name, AutoscaleSettings.model_fields, 1)
        return f"there is no such setting; {f'did you mean {_option(close[0])}?' if close else 'see --help'}"
    return "is required" if kind == "missing" else message.removeprefix("Value error, ")
