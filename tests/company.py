"""Generated scripts of calls, for the tests that a call ends in company as it ends alone.

No test knows what a call should return, so a new call or option needs only one line in a table.
"""

from random import Random

from kvbus import KvbusError

KEYSPACES = {
    "ap": "ap",
    "typed-ap": {"mode": "ap", "typed": True},
    "cp": {"mode": "cp", "placement": "tags"},
    "typed-cp": {"mode": "cp", "typed": True, "placement": "tags"},
}
HOUR_MS, LONG_KEY, LARGE_VALUE, HUGE_VALUE = 3_600_000, "x" * 5000, bytes(20_000), bytes(17 << 20)
# Each call takes a client or a pipeline, a key and a value.
PIPELINED_CALLS = {
    "put": lambda c, k, v: c.put(k, v),
    "get": lambda c, k, v: c.get(k),
    "put of nothing": lambda c, k, v: c.put(k, b""),
    "put with ttl": lambda c, k, v: c.put(k, v, ttl_ms=HOUR_MS),
    "put with bad ttl": lambda c, k, v: c.put(k, v, ttl_ms=-1),
    "put of a sibling": lambda c, k, v: c.put(k, v, ctx=b""),
    "put with bad ctx": lambda c, k, v: c.put(k, v, ctx=b"junk"),
    "put with w": lambda c, k, v: c.put(k, v, w=3),
    "put with receipt": lambda c, k, v: c.put(k, v, receipt=True),
    "large put": lambda c, k, v: c.put(k, LARGE_VALUE),
    "huge put": lambda c, k, v: c.put(k, HUGE_VALUE),
    "put of a long key": lambda c, k, v: c.put(k + LONG_KEY, v),
    "get of a long key": lambda c, k, v: c.get(k + LONG_KEY),
    "put of no key": lambda c, k, v: c.put("", v),
    "get with ttl": lambda c, k, v: c.get(k, with_ttl=True),
    "delete": lambda c, k, v: c.delete(k),
    "delete with bad ctx": lambda c, k, v: c.delete(k, ctx=b"junk"),
    "cas": lambda c, k, v: c.cas(k, v, rev=0),
    "incr": lambda c, k, v: c.incr(k),
    "add": lambda c, k, v: c.add(k, v),
    "remove": lambda c, k, v: c.remove(k, v),
    "members": lambda c, k, v: c.members(k),
    "set_fields": lambda c, k, v: c.set_fields(k, {"name": v}),
    "fields": lambda c, k, v: c.fields(k),
    "txn": lambda c, k, v: c.txn(put={k: v}, get=[k]),
    "txn with a condition": lambda c, k, v: c.txn(expect={k: 0}, put={k + "b": v}),
}
CALLS = PIPELINED_CALLS | {
    "touch": lambda c, k, v: c.touch(k, HOUR_MS),
    "exists": lambda c, k, v: c.exists(k),
    "modify": lambda c, k, v: c.modify(k, lambda values: b"".join(sorted(values))[:8] + b"1"),
    "put_many": lambda c, k, v: c.put_many([(k, v), (k + "b", v), (k, v + "0")], raise_on_error=False),
    "get_many": lambda c, k, v: c.get_many([k, k + "b", k], raise_on_error=False),
    "delete_many": lambda c, k, v: c.delete_many([k, k + "b"], raise_on_error=False),
}


def draw_script(seed, calls):
    """Return each of ``calls`` once, in random order and between plain puts and gets, as pairs of a name and a key."""
    rng, script = Random(seed), []
    for name in rng.sample([*calls], len(calls)):
        key = rng.choice("xxy")
        script += [(each, key) for each in (*rng.choices(["put", "put", "get"], k=rng.randrange(3)), name)]
    return [*script, ("get with ttl", "x"), ("get with ttl", "y")]


def arguments(script, tag):
    """Return each call of a script with its key and its value."""
    return [(CALLS[name], f"{{{tag}}}{key}", str(number)) for number, (name, key) in enumerate(script)]


def outcome_of(function, *args):
    try:
        return function(*args)
    except KvbusError as error:
        return error


def run_one_by_one(client, script, tag):
    return comparable(script, [outcome_of(call, client, key, value) for call, key, value in arguments(script, tag)])


def comparable(script, outcomes):
    """Describe the outcomes without the parts that differ between two runs."""
    revisions = {"x": {}, "y": {}}
    return [(name, _describe(each, revisions[key])) for (name, key), each in zip(script, outcomes, strict=True)]


def _describe(outcome, revisions):
    if isinstance(outcome, list):
        return [_describe(each, {}) for each in outcome]
    if isinstance(outcome, Exception):
        return type(outcome).__name__
    if not isinstance(outcome, tuple):
        return outcome
    if hasattr(outcome, "added"):
        return outcome.added, outcome.removed
    if hasattr(outcome, "reads"):
        return [each.values for each in outcome.reads]
    # A revision is replaced by the order of its first appearance on the key.
    revision = outcome.rev and revisions.setdefault(outcome.rev, len(revisions) + 1)
    ttls = sum(each is not None for each in getattr(outcome, "lives", ()))
    return sorted(getattr(outcome, "values", ())), revision, ttls, outcome.degraded
