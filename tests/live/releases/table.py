"""The table of calls, models and command lines that must give the same results in every release.

This file is a program, because it must import the kvbus of another release. It is run as
``python table.py ADDRESS [SECTION...]`` with that release on ``PYTHONPATH``, and prints each row's result as JSON.
"""

import json
import os
import re
import runpy
import shlex
import sys
import tempfile
import warnings
from collections.abc import Iterator
from functools import partial
from importlib import import_module
from itertools import product
from operator import methodcaller

from models import value_rows

from kvbus import Client

KEYSPACES = ("default", "bank", "shop", "one")
OPTIONS = {
    "w": 1, "pw": 1, "r": 1, "pr": 1, "cl": "one", "ttl_ms": 60_000, "receipt": True, "explain": True, "stale": True,
    "deadline_ms": 20_000, "with_ttl": True, "with_rev": True, "any_type": True, "page_keys": 1, "keep_ttl": True,
    "ctx": b"", "reverse": True, "limit": 1, "unknown": 1,
}  # fmt: skip
"""A valid value of each option. Every call is tried with every option, and also with None for it."""
VOLATILE = re.compile(r"ctx|_ms$|receipt|explain|token|acks|message")
"""The fields whose values differ between two runs, or are text for people. Only their types are compared."""

CLIENT_CALLS = {
    "put": ("k", "1"), "get": ("k",), "exists": ("k",), "get_many": (["k", "none"],), "put_many": ({"k": "1"},),
    "touch": ("k", 60_000), "modify": ("k", max), "incr": ("n",), "add": ("s", "a"), "members": ("s",),
    "remove": ("s", "a"), "set_fields": ("m", {"a": "1"}), "fields": ("m",), "scan": ("k",), "scan_page": ("k",),
    "delete": ("gone",), "delete_many": (["gone"],), "delete_prefix": ("gone",),
}  # fmt: skip
COLLECTION_CALLS = {
    "put": (("a", 1), 1), "get": (("a", 1),), "get_many": ([("a", 1), ("a", 9)],), "modify": (("a", 1), int),
    "page": (("a",),), "items": (("a",),), "delete": (("a", 9),), "entry": (("a", 1),), "keys": (("a",),),
    "count": (("a",),), "put_many": ({("a", 1): 1},), "delete_many": ([("a", 9)],), "touch": (("a", 1), 60_000),
    "clear": (("b",),),
}  # fmt: skip
EXPRESSIONS = """
    plain.page(limit=2)
    plain.page(limit=2, reverse=True).items
    plain.page(limit=2, reverse=1).items
    plain.page(limit=2, reverse=True).cursor
    plain.page(cursor=plain.page(limit=2).cursor)
    plain.page(reverse=True, cursor="wcvMTwACcGxhaW4vYw")
    plain.page(reverse=True, cursor=plain.page(limit=2).cursor)
    plain.page(cursor="nonsense")
    plain.items(start=b"plain/c")
    plain.items(end=b"plain/c", reverse=True)
    plain.items(start="plain/c")
    plain.items(start="c")
    plain.items(start="")
    plain.items(end="")
    numbered.items(reverse=True)
    numbered.items(start=(1,), end=(3,))
    unsorted.items(("a",))
    dict(plain)
    dict(plain.items())
    ["a" in plain, bool(plain), sorted(plain)]
    plain.put("a", None)
    client.cas("cas", "1", rev=0).rev > 0
    client.cas("cas", "2", rev=0)
    client.txn(put={"t": "1"}, get=["t"], id="once").replayed
    client.txn(put={"t": "2"}, get=["t"], id="once").replayed
    client.transact(lambda t: t.put("t", "3") or [1], id="result", result_type=list[int])
    client.transact(lambda t: t.put("t", "4") or [2], id="result", result_type=list[int])
    client.put_many([("a", "1"), ("large", "x" * 2**21), ("a", "2")], raise_on_error=False)
    client.get("k", keyspace="none")
    (lock := client.lock("lock", ttl_ms=60_000)).acquire()
    client.lock("lock", ttl_ms=60_000, timeout_ms=50).acquire()
    lock.acquire()
    lock.release()
    lock.release()
    (permit := client.semaphore("permits", 1, ttl_ms=60_000)).acquire()
    client.semaphore("permits", 1, ttl_ms=60_000, timeout_ms=50).acquire()
    permit.release()
"""
"""The calls that run in this order. The literal cursor shows that applications can keep their cursors."""
DATA_COMMANDS = """
    put KS/cli/a 1
    put KS/cli/b two --ttl-ms 600000
    get KS/cli/a
    get KS/cli/a --raw
    get KS/cli/none
    cas KS/cli/c 1 --rev 0
    cas KS/cli/a 1 --rev 0
    incr KS/cli/n --by 2
    txn --get KS/cli/a
    touch KS/cli/a 600000
    touch KS/cli/none 600000
    add KS/cli/s a b
    members KS/cli/s
    set-fields KS/cli/m a=1
    fields KS/cli/m
    scan KS/cli/
    scan KS/cli/ --values --limit 1
    scan KS/cli/ --reverse
    delete KS/cli/a
    delete KS/cli/ --prefix
"""
OTHER_COMMANDS = """
    get none:k
    get
    scan one: -o json
    dump one:plain/
    status -o json
    check -o json
    keyspace list -o json
"""


def described(value):
    """Return a result as JSON, without the parts that differ between two runs."""
    if isinstance(value, BaseException):
        return f"raises {type(value).__name__}"
    if hasattr(value, "_asdict"):
        value = value._asdict()
    if isinstance(value, dict):
        return {
            str(name): type(each).__name__
            if VOLATILE.search(str(name))
            else described(bool(each) if name == "rev" else each)
            for name, each in value.items()
        }
    if isinstance(value, list | tuple | Iterator):
        return [described(each) for each in value]
    return repr(sorted(value) if isinstance(value, set | frozenset) else value)


def result_of(call):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            result = described(call())
        except Exception as error:
            result = described(error)
    return (result if isinstance(result, str) else json.dumps(result)) + " and warns" * bool(caught)


def option_rows(address):
    """Try each call of a client and of a collection with each option in each kind of keyspace."""
    for keyspace in KEYSPACES:
        with Client(address, keyspace=keyspace, deadline_ms=20_000) as client:
            numbers = client.collection("c/", int, hash_tag=keyspace != "default", merge=max)
            numbers.put(("a", 2), 2)
            for name, target, calls in (("client", client, CLIENT_CALLS), ("collection", numbers, COLLECTION_CALLS)):
                variants = [{}, *({option: each} for option, value in OPTIONS.items() for each in (value, None))]
                for (method, arguments), options in product(calls.items(), variants):
                    if not options:
                        # Each method starts from the same state, so that one difference does not cause others.
                        client.put("k", "1"), numbers.put(("a", 1), 1)
                    text = ", ".join(f"{option}={value!r}" for option, value in options.items())
                    call = methodcaller(method, *arguments, **options)
                    yield f"{keyspace}: {name}.{method}({text})", result_of(partial(call, target))


def expression_rows(address):
    with Client(address, keyspace="one", deadline_ms=20_000) as client:
        names = {
            "client": client,
            "plain": client.collection("plain/", int),
            "numbered": client.collection("numbered/", int, hash_tag=True),
            "unsorted": client.collection("unsorted/", int, hash_tag=True, keyspace="bank"),
        }
        for number, letter in enumerate("abcd"):
            names["plain"].put(letter, number), names["numbered"].put((number,), number)
            names["unsorted"].put(("a", number), number)
        for line in map(str.strip, EXPRESSIONS.strip().splitlines()):
            yield line, result_of(partial(eval, line, names))


def model_rows(address):
    with Client(address, keyspace="bank", deadline_ms=20_000) as client:
        for name, call in value_rows(client):
            yield f"model: {name}", result_of(call)


def watch_rows(address):
    def watched(client, prefix, initial):
        client.put(f"{prefix}a", "1")
        with client.watch(prefix, initial=initial) as changes:
            seen = [change[:2] for change in iter(partial(next, changes), (None, (), None, None))]
            for write in (partial(client.put, f"{prefix}b", "2"), partial(client.delete, f"{prefix}b")):
                write()
                seen.append(next(change[:2] for change in changes if change.key))
        return seen

    for keyspace, prefix, initial in product(KEYSPACES, ("w/", "w{tag}/", "w{"), (True, False)):
        with Client(address, keyspace=keyspace, deadline_ms=20_000) as client:
            client.delete_prefix("w")
            yield (
                f"{keyspace}: watch({prefix!r}, initial={initial})",
                result_of(partial(watched, client, prefix, initial)),
            )


def run_command(arguments):
    """Return the exit status and the output of ``kvbus``. A fork saves the time that the imports take."""
    with tempfile.TemporaryFile("w+") as output, open(os.devnull, "w") as errors:
        if not (child := os.fork()):
            os.dup2(output.fileno(), 1), os.dup2(errors.fileno(), 2)
            sys.argv, status = ["kvbus", *arguments], 70
            try:
                runpy.run_module("kvbus", run_name="__main__")
                status = 0
            except SystemExit as end:
                status = end.code or 0
            finally:
                sys.stdout.flush()
                os._exit(status)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        output.seek(0)
        return status, output.read()


def field_types(value, path):
    """Yield the type of each field of a report, whose values describe one particular cluster."""
    if isinstance(value, dict):
        for name, each in value.items():
            yield from field_types(each, f"{path}.{name}")
    elif isinstance(value, list) and value:
        yield from field_types(value[0], f"{path}[0]")
    else:
        yield path, "number" if type(value) in (int, float) else type(value).__name__


def command_rows(address):
    import_module("kvbus.cli.main")
    data_lines = [line.strip() for line in DATA_COMMANDS.strip().splitlines()]
    lines = [
        line.replace("KS/", f"{keyspace}:") + ("" if "--raw" in line else " -o json")
        for keyspace, line in product(("default", "shop", "one"), data_lines)
    ]
    for line in (*lines, *map(str.strip, OTHER_COMMANDS.strip().splitlines())):
        keyspace = re.search(r"(\w+):", line)
        url = f"kvbus://{address.removeprefix('tcp://')}/{keyspace[1] if keyspace else ''}"
        status, output = run_command([*shlex.split(re.sub(r"\w+:", "", line)), "--connect", url])
        yield f"kvbus {line}: status", str(status)
        if "json" in line and not keyspace:
            yield from field_types(json.loads(output), f"kvbus {line}: ")
        elif "json" in line or line.startswith("dump"):
            yield f"kvbus {line}", json.dumps([described(json.loads(each)) for each in output.splitlines()])
        else:
            yield f"kvbus {line}", output


SECTIONS = {
    "options": option_rows,
    "expressions": expression_rows,
    "models": model_rows,
    "watches": watch_rows,
    "commands": command_rows,
}

if __name__ == "__main__":
    rows = {}
    for section in sys.argv[2:] or SECTIONS:
        for row, outcome in SECTIONS[section](sys.argv[1]):
            rows[row if row not in rows else f"{row} again"] = outcome
    print(json.dumps(rows))
