"""The handler of direct gets. Source: PROTOCOL.md, "Direct gets".

A direct get is answered from the local replica or declined, in the step in which it arrives. It is never forwarded,
because the client could then count one replica twice.
"""

from collections.abc import Mapping
from math import inf

from kvbus.core.capabilities import BUILT_IN
from kvbus.core.locator import Locator
from kvbus.core.request import DirectGet
from kvbus.core.tick import Effects, Tick
from kvbus.core.typed.values import PLAIN, decode_value
from kvbus.ports.direct_reader import DirectReader, Redirect
from kvbus.ports.mode import Mode, ModeContext
from kvbus.wire.typed_fields import WireValue, to_wire

_BUSY_OPERATIONS = 4
"""With this many operations in one tick, coordinated gets are cheaper, because they share their peer messages."""
_BUSY_SECONDS = 0.02


class DirectGetHandler:
    """Answers ``Tick.direct_gets``."""

    def __init__(self, context: ModeContext, modes: Mapping[str, Mode]) -> None:
        self._context, self._modes = context, modes
        self._served: dict[str, tuple[Locator, DirectReader]] = {}
        self._busy_until = -inf

    def apply_topology(self) -> None:
        """Serve the current keyspaces of the built-in modes, except those whose reads a switch or a restore stops."""
        topology, previous, self._served = self._context.topology, self._served, {}
        switch = topology.state.switch
        stopped = [switch.target.name] if switch is not None and switch.frozen_in else []
        stopped += [each.keyspace for each in topology.state.fences if each.refuses_reads]
        for name, keyspace in self._context.keyspaces.items():
            reader: DirectReader | None = getattr(self._modes.get(keyspace.mode), "direct_reader", None)
            # A third-party mode may extend a built-in one, and it expects to see every get.
            if reader is not None and keyspace.mode in BUILT_IN and name not in stopped:
                is_unchanged = name in previous and previous[name][0].keyspace == keyspace
                self._served[name] = previous[name] if is_unchanged else (Locator(topology, keyspace), reader)

    def quorum_sizes(self) -> dict[str, dict[str, int]]:
        """Return the size of each keyspace's read quorum, by the data centre of the node that returns the value."""
        dcs = dict.fromkeys(member.dc for member in self._context.topology.members)
        return {
            name: {dc: reader.quorum_size(locator.keyspace, dc) for dc in dcs}
            for name, (locator, reader) in self._served.items()
        }

    def step(self, tick: Tick, is_serving: bool, out: Effects) -> None:
        """Reply to the tick's direct gets. The modes must have processed the tick's other input."""
        context, operations = self._context, len(tick.direct_gets)
        context.pacer.record_operations(operations)
        for columns in tick.requests:
            operations += len(columns.keys)
        if operations >= _BUSY_OPERATIONS:
            self._busy_until = tick.now + _BUSY_SECONDS
        # A client may reach both ends of a link that is down or has an injected fault, but it must not bypass the link.
        reachable = context.links.reachable() & ~context.links.faulty_peers if is_serving else 0
        for get in tick.direct_gets:
            fields: dict[str, object] = {"node": context.me}
            if get.epoch != context.topology.epoch:
                fields["epoch"] = context.topology.epoch
            elif not get.quorum & ~reachable and get.keyspace in self._served:
                self._answer(get, fields, tick, out)
            if tick.now < self._busy_until:
                fields["busy"] = True
            get.call.fields = fields
            out.replies.append(get.call)

    def _answer(self, get: DirectGet, fields: dict[str, object], tick: Tick, out: Effects) -> None:
        locator, reader = self._served[get.keyspace]
        engine_key, keyspace = locator.engine_key(get.key), locator.keyspace
        if get.first != self._context.me:
            if (stamp := reader.stamp(engine_key, out)) is not None:
                fields["stamp"] = stamp
            return
        result = reader.read(keyspace, engine_key, get.quorum, tick, out)
        if isinstance(result, Redirect):
            fields["leader"] = result.leader
            return
        if result is None or (get.any_type and not keyspace.typed):
            return
        if (values := _decoded(result.values, get.any_type) if keyspace.typed else result.values) is None:
            return
        fields["stamp"] = result.stamp
        if get.with_ttl and any(ttls_ms := result.ttls_ms):
            fields["ttls_ms"] = ttls_ms
            if None not in ttls_ms:
                fields["expires_at_ms"] = tick.wall_ms + max(filter(None, ttls_ms))
        fields["values"], fields[self._modes[keyspace.mode].token_name] = values, result.token
        if get.any_type and dict in map(type, values):
            fields["any_type"] = True


def _decoded(encoded: list[bytes], any_type: bool) -> list[WireValue] | None:
    """Decode a typed value. Return None if it is malformed or has the wrong type, which a coordinator reports."""
    if not encoded:
        return []
    try:
        typed = decode_value(encoded[0])
    except ValueError:
        return None
    if any_type and not encoded[0].startswith(PLAIN):
        return [to_wire(typed)]
    return None if typed.value is None else [typed.value]
