"""The public interfaces other than Python names, read from the code as one fact per line.

An addition only adds facts, so the code keeps a release's interfaces if it still yields all facts of that release. The
first word of a fact names its function in ``FACTS``.
"""

import builtins
import re
from enum import Enum
from importlib import import_module
from inspect import signature
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal, get_args, get_origin
from unittest.mock import MagicMock

from pydantic import BaseModel
from typer.main import get_command

import kvbus
from kvbus.autoscale.metrics import AutoscaleMetrics
from kvbus.autoscale.policy import Rules
from kvbus.cli import main, output
from kvbus.cli.lazy_commands import LazyGroup
from kvbus.config.loader import load_config
from kvbus.config.schema import Settings
from kvbus.gateway.metrics import Metrics as GatewayMetrics
from kvbus.testing import plugin
from tests.monitoring import ALERTS
from tests.node_metrics import node_metric_families
from tests.tidy.tree import SHIPPED, sources

_EXPORTING = ("kvbus.errors", "kvbus.client", "kvbus.testing", "kvbus")
_LOGGED_EVENT = re.compile(r'\b(?:_?trace|_?log|_?log_event|info|warning|error|critical)\(\s*"([a-z_]+)"')
_SPAN_ATTRIBUTE = re.compile(r'"((?:db|error|kvbus|server)\.[a-z_.]+)"')
_WITHOUT_LOGS = ("kvbus/sim/", "kvbus/testing/", "kvbus/torture/")


def errors():
    exports = {
        name: getattr(module, name)
        for module in map(import_module, _EXPORTING)
        for name in getattr(module, "__all__", vars(module))
    }
    classes = {name: each for name, each in (vars(builtins) | exports).items() if _is_subclass(each, BaseException)}

    def bases(cls):
        return [name for name, base in classes.items() if issubclass(cls, base) and name != "BaseException"]

    for name in classes.keys() & exports.keys():
        yield from (f"{name} is caught as {base}" for base in bases(classes[name]) if base != name)
        if issubclass(classes[name], kvbus.ClientError):
            yield f"{name} has the code {classes[name].code}"
            yield f"{name} is {'definite' if classes[name].definite_by_default else 'indefinite'} by default"
    # Programs also receive private subclasses, which they know by their codes.
    for cls in _descendants(kvbus.ClientError):
        yield from (f"code {cls.code} can be caught as {base}" for base in bases(cls) if base in exports)


def _is_subclass(value, base):
    return isinstance(value, type) and issubclass(value, base)


def _descendants(cls):
    direct = [each for each in cls.__subclasses__() if each.__module__.startswith("kvbus")]
    return [*direct, *chain.from_iterable(map(_descendants, direct))]


def commands():
    yield from (f"exit code {name} is {code}" for name, code in vars(output).items() if name.startswith("EXIT_"))
    yield from _command("kvbus", get_command(main.app))


def _command(path, command):
    # From Python 3.14 on, Typer's wrapper does not copy annotations that were assigned to a function.
    parameters = signature(command.callback, eval_str=True).parameters if command.callback else {}
    types = {name: each.annotation for name, each in parameters.items()}
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    options = [each for each in command.params if each not in arguments]
    for count in range(sum(each.required for each in arguments), len(arguments) + 1):
        yield f"{path} accepts {count} arguments"
    for number, argument in enumerate(arguments, 1):
        yield from _parameter(f"{path} argument {number}", argument, types.get(argument.name))
    if not any(each.required for each in options):
        yield f"{path} needs no option"
    for option in options:
        for name in (*option.opts, *option.secondary_opts):
            yield f"{path} {name} {'is a flag' if option.is_flag else 'takes a value'}"
        yield from _parameter(f"{path} {option.opts[0]}", option, types.get(option.name))
    for name, inner in getattr(command, "commands", {}).items():
        yield from _command(f"{path} {name}", command.load(name) if isinstance(command, LazyGroup) else inner)


def _parameter(subject, parameter, annotation):
    yield from _values(subject, parameter.default, _choices(annotation))
    if parameter.multiple or parameter.nargs < 0:
        yield f"{subject} can be repeated"
    if parameter.envvar:
        yield f"{subject} reads {parameter.envvar}"


def _values(subject, default, choices=()):
    """Yield the choices and the default. None is not a default, because it lets the code choose one."""
    yield from (f"{subject} accepts {_text(choice)}" for choice in choices)
    if isinstance(default, str | int | float | Enum | Path):
        yield f"{subject} defaults to {_text(default)}"


def _text(value):
    plain = value.value if isinstance(value, Enum) else value
    return repr(str(plain)) if isinstance(plain, str | Path) else str(plain).removesuffix(".0")


def settings():
    yield from _section("", Settings)
    with TemporaryDirectory() as folder:
        (path := Path(folder, "node.toml")).write_text('[node]\nname = "n1"\ndata_dir = "/data"\n', encoding="utf-8")
        in_effect = load_config(path, {}).effective()
    # The loader chooses these defaults.
    yield from _values("cluster.raft_groups", in_effect["cluster"]["raft_groups"])
    for name, value in in_effect["keyspaces"]["default"].items():
        yield from _values(f"keyspaces.{name}", value)


def _section(prefix, model):
    for name, field in model.model_fields.items():
        yield f"{prefix}{name} exists"
        yield from _values(prefix + name, field.default, _choices(field.annotation))
        for inner in _types_in(field.annotation):
            if _is_subclass(inner, BaseModel):
                yield from _section(f"{prefix}{name}.", inner)


def _choices(annotation):
    for each in _types_in(annotation):
        if get_origin(each) is Literal:
            yield from get_args(each)
        elif _is_subclass(each, Enum):
            yield from each


def _types_in(annotation):
    return [annotation, *chain.from_iterable(map(_types_in, get_args(annotation)))]


def metrics():
    registries = GatewayMetrics().registry, AutoscaleMetrics(Rules(min=1, max=1)).registry
    labelled = [(family, family._labelnames) for family in node_metric_families()] + [
        (family, getattr(collector, "_labelnames", ()))
        for registry in registries
        for collector in registry._collector_to_names
        for family in collector.collect()
        if family.name.startswith("kvbus_")
    ]
    for family, labels in labelled:
        yield f"{family.name} is a {family.type}"
        yield from (f"{family.name} has the label {label}" for label in labels)


def log_events():
    for source in sources(*SHIPPED):
        if not source.path.startswith(_WITHOUT_LOGS):
            yield from _LOGGED_EVENT.findall(source.text)


def span_attributes():
    for source in sources("kvbus/contrib"):
        yield from _SPAN_ATTRIBUTE.findall(source.text) if "opentelemetry" in source.path else ()


def pytest_plugin():
    parser, config = MagicMock(), MagicMock()
    plugin.pytest_addoption(parser)
    for names, details in parser.getgroup().addoption.call_args_list:
        for name in names:
            yield f"option {name} exists"
            yield from _values(f"option {name}", details.get("default"), details.get("choices", ()))
    plugin.pytest_configure(config)
    for (_, line), _ in config.addinivalue_line.call_args_list:
        yield f"marker {re.match('[a-z_]+', line)[0]} exists"
    yield from (f"marker kvbus takes {name}" for name in plugin._KNOWN)
    yield from (f"fixture {name} exists" for name in vars(plugin) if name.startswith("kvbus_"))


FACTS = {
    "alert": lambda: ALERTS,
    "command": commands,
    "error": errors,
    "event": log_events,
    "metric": metrics,
    "pytest": pytest_plugin,
    "setting": settings,
    "span-attribute": span_attributes,
}


def facts(kinds=FACTS):
    """Return the facts of these kinds that hold for the code."""
    return {f"{kind} {fact}" for kind in kinds for fact in FACTS[kind]()}
