"""The record of the released interfaces, and its comparison with the code.

Each line of ``interface.txt`` is either a Python name, with its parameters if it can be called, or one of the facts of
``interface_facts.py``. A line may be broken only if it ends with `` # `` and the title of a listed breaking
change. For a new release, ``python -m tests.tidy.interface`` removes those lines, and adds the current facts, the
names that the API reference lists and those of ``kvbus.contrib``. The comparison imports the code, because a static
tool such as griffe misses the aliases and the attributes that are assigned in a tuple.
"""

import ast
import inspect
import re
from enum import Enum
from functools import cache
from pathlib import Path
from pkgutil import resolve_name
from textwrap import dedent
from typing import is_typeddict

import kvbus
from tests.tidy.changelog import listed_breaks
from tests.tidy.interface_facts import FACTS, facts

RECORD = Path(__file__).with_suffix(".txt")
HEADING = f"# The public interfaces of all releases up to {kvbus.__version__}. See interface.py."
_REFERENCE = Path(__file__).parents[2] / "docs/reference/python-api"
_CONTRIB = (
    "kvbus.contrib.apscheduler",
    "kvbus.contrib.cachelib",
    "kvbus.contrib.celery",
    "kvbus.contrib.django",
    "kvbus.contrib.opentelemetry",
)
_OPERATORS = re.compile(r"__(a?enter|a?exit|a?iter|a?next|await|bool|call|contains|(get|set|del)item|len)__")
# Plug-ins only call these protocols. They implement all others.
_RECEIVED = ("kvbus.ports.disk", "kvbus.ports.worker")


def recorded():
    """Return the lines of the record that must still hold."""
    return promised(RECORD.read_text(encoding="utf-8").splitlines()[1:], listed_breaks())


def promised(lines, titles):
    """Return the ``lines`` without their notes, except those whose note is among the ``titles`` of listed breaks."""
    return [line for line, _, title in (each.partition(" # ") for each in lines) if title not in titles]


def documented():
    """Return the names that the API reference lists, as ``module:name``."""
    text = "\n".join(page.read_text(encoding="utf-8") for page in _REFERENCE.glob("*.md"))
    return [f"{module}:{name}" for module, name in re.findall(r"^::: ([\w.]+)\.(\w+)$", text, re.MULTILINE)]


def contributed():
    """Return the classes and functions that the public modules of ``kvbus.contrib`` define, as ``module:name``."""
    return [
        f"{module}:{name}"
        for module in _CONTRIB
        for name, value in vars(resolve_name(module)).items()
        if not name.startswith("_") and callable(value) and value.__module__ == module
    ]


def describe(path):
    """Return the lines for the object ``module:name`` and for its members."""
    value = resolve_name(path)
    names = members(value) if inspect.isclass(value) else ()
    return [path + _signature(value), *(f"{path}.{name}{_signature(getattr(value, name, None))}" for name in names)]


def members(cls):
    """Return the public names of a class and of its instances, without those that it inherits from libraries."""
    names = set()
    for base in cls.__mro__:
        if base.__module__.startswith("kvbus"):
            names |= {*vars(base), *inspect.get_annotations(base), *_assigned_by(vars(base).get("__init__"))}
    return sorted(name for name in names if not name.startswith("_") or _OPERATORS.fullmatch(name))


def _assigned_by(constructor):
    return [
        node.attr
        for node in ast.walk(_syntax_tree(constructor))
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self"
    ]


@cache
def _syntax_tree(function):
    try:
        return ast.parse(dedent(inspect.getsource(function)))
    except OSError, TypeError:  # The function is generated or absent.
        return ast.parse("")


def _signature(value):
    if inspect.isclass(value):
        if issubclass(value, Enum) or is_typeddict(value) or _is_protocol(value):
            return ""
    elif not (inspect.isfunction(value) or inspect.ismethod(value)):
        return ""
    try:
        parameters = inspect.signature(value).parameters.values()
    except ValueError:  # The constructor is built in.
        return ""
    bare = [each.replace(annotation=each.empty, default=_literal(each.default)) for each in parameters]
    return str(inspect.Signature([each for each in bare if each.name != "self"])).replace("Ellipsis", "...")


def _literal(default):
    is_plain = default is inspect.Parameter.empty or type(default) in (type(None), bool, int, float, str, bytes)
    return default if is_plain else ...


def _is_protocol(value):
    return inspect.isclass(value) and vars(value).get("_is_protocol", False)


def breaks(lines):
    """Return a sentence for each way in which the code no longer serves a user of these lines."""
    released, released_facts = {}, set()
    for line in lines:
        if line.partition(" ")[0] in FACTS:
            released_facts.add(line)
        else:
            released.setdefault(re.match(r"[\w.]+:\w+", line)[0], []).append(_split(line))
    lost = released_facts - facts({line.partition(" ")[0] for line in released_facts})
    problems = [problem for path, entries in released.items() for problem in _breaks_of(path, entries)]
    return [*problems, *(f"no longer true: {line}" for line in sorted(lost))]


def _split(line):
    return re.fullmatch(r"([^(]+)(.*)", line).groups()


def _breaks_of(path, entries):
    try:
        value = resolve_name(path)
    except AttributeError, ImportError:
        yield f"{path} is missing"
        return
    current = dict(map(_split, describe(path)))
    for name, signature in entries:
        if name not in current:
            yield f"{name} is missing"
        elif signature and not _accepts(current[name], signature):
            yield f"{name}{signature} has become {name}{current[name]}"
    if len(entries) > 1 and _is_protocol(value) and value.__module__ not in _RECEIVED:
        for name, signature in sorted(current.items() - set(entries)):
            if name in dict(entries) or not _has_default(value, name.rpartition(".")[2]):
                yield f"existing plug-ins do not implement {name}{signature}"


def _has_default(protocol, name):
    member = getattr(protocol, name, None)
    return hasattr(protocol, name) and not ast.unparse(_syntax_tree(getattr(member, "fget", member))).endswith("...")


def _accepts(new, old):
    """Return whether each call of the signature ``old`` has the same meaning for the signature ``new``."""
    if not new:
        return False
    (old_order, old_defaults), (new_order, new_defaults) = _parameters(old), _parameters(new)
    return (
        new_order[: len(old_order)] == old_order
        and all(name in new_defaults and each in (None, new_defaults[name]) for name, each in old_defaults.items())
        and all(each is not None for name, each in new_defaults.items() if name not in old_defaults)
    )


def _parameters(signature):
    """Return the positional parameters, and the default of each parameter, which is None if it is required."""
    found = ast.parse(f"def _{signature}: ...").body[0].args
    order = [*range(len(found.posonlyargs)), *(each.arg for each in found.args)]
    names = [*order, *(each.arg for each in found.kwonlyargs)]
    values = [None] * (len(order) - len(found.defaults)) + found.defaults + found.kw_defaults
    defaults = {name: value and ast.unparse(value) for name, value in zip(names, values, strict=True)}
    return order, defaults | {stars: "" for stars, each in (("*", found.vararg), ("**", found.kwarg)) if each}


if __name__ == "__main__":
    if problems := breaks(recorded()):
        raise SystemExit("\n".join(problems))
    merged = {*recorded(), *facts(), *(line for path in (*documented(), *contributed()) for line in describe(path))}
    RECORD.write_text("\n".join([HEADING, *sorted(merged)]) + "\n", encoding="utf-8")
