"""Serves the requests with which ``kvbus keyspace set --mode`` copies data. Source: ADMIN_PROTOCOL.md, "Mode switches".

The handler also ends a switch whose command has disappeared. It proposes the end of a freeze after ``FREEZE_SECONDS``,
and the cancellation of the switch after ``LEASE_SECONDS`` without a request.

The requests name a record by its *partition key*, which is its engine key without the keyspace's number.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import cast

from kvbus.cluster.membership import Membership
from kvbus.core.change_log import ChangedKeys
from kvbus.core.columns import pack_full_column, unpack_full_column
from kvbus.core.keyspace import AFTER_KEYS, ENGINE_HEAD_BYTES, Keyspace, key_range, partition_of_key
from kvbus.core.operations import in_scope
from kvbus.core.quorum import majority
from kvbus.core.request import DEADLINE_SHARE, DEFAULT_DEADLINE_MS, Call, NodeRequest
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import switch as changes
from kvbus.core.topology.document import Document, Switch
from kvbus.errors import BadRequest, ClientError, Corrupt, CorruptionError, NoQuorum, ReadOnly, StaleEpoch
from kvbus.node.switch.gate import SwitchGate
from kvbus.ports.engine import SizedEngine
from kvbus.ports.mode import Mode, ModeContext
from kvbus.ports.switch import Row
from kvbus.store.disk_reserve import reserve_of
from kvbus.store.engine_ranges import iterate

SWITCH_OPERATIONS = tuple(op for op in in_scope("node") if op.startswith("admin.switch_"))
FREEZE_SECONDS = 3.0
LEASE_SECONDS = 10.0
_STAGGER_SECONDS = 0.02
"""Each member waits this much longer than the previous one, so that their proposals do not compete."""
_RETRY_SECONDS = 1.0
_MIN_FREE_MIB = 64
"""The free space at which a switch stops if the engine keeps no disk reserve."""
_PAGE_KEYS, _PAGE_BYTES = 512, 1 << 20
_REMEMBERED_NUMBERS = 4096
_SPACE_BYTES = 4

Fields = Mapping[str, object]
Reply = dict[str, object]


class _Serving:
    """The phase in which the source serves the clients."""


@dataclass(slots=True)
class _Frozen:
    """The phase in which requests are held. This node proposes to end it at ``thaw_at``."""

    thaw_at: float


@dataclass(slots=True)
class _Copy:
    """This node's part in the switch that the topology describes.

    Attributes:
        heard_at: The time of the command's latest request.
        cancel_at: The time at which this node proposes to cancel the switch.
        changed: The changed keys of the partitions that the command reads here, or None before the command has named
            them. It is also None after a restart, so the command notices that changes may have been missed.
        numbers: The numbers of the latest requests that must not be executed twice.
        barrier: The request that waits for the mode's barrier, and the function that reports its progress.
    """

    switch: Switch
    source: Keyspace
    heard_at: float
    cancel_at: float
    phase: _Serving | _Frozen = field(default_factory=_Serving)
    partitions: Sequence[int] = ()
    changed: ChangedKeys | None = None
    has_rolled_back: bool = False
    numbers: dict[int, None] = field(default_factory=dict[int, None])
    barrier: tuple[Call, Callable[[], bool]] | None = None


class SwitchHandler:
    """The switch in progress on one node. The node calls :meth:`step` only while its gate is active.

    Args:
        unready_reasons: Returns why the node is not ready.
    """

    def __init__(
        self,
        context: ModeContext,
        modes: Mapping[str, Mode],
        gate: SwitchGate,
        membership: Membership,
        unready_reasons: Callable[[], Mapping[str, str]],
    ) -> None:
        self._context, self._modes, self._gate = context, modes, gate
        self._membership, self._unready_reasons = membership, unready_reasons
        self._copy: _Copy | None = None
        self._is_proposing = False
        self._handlers: dict[str, Callable[[_Copy, NodeRequest, Tick, Effects], Reply | None]] = {
            "admin.switch_track": self._track,
            "admin.switch_read": self._read,
            "admin.switch_load": self._load,
            "admin.switch_changes": self._changes,
            "admin.switch_confirm": self._confirm,
            "admin.switch_barrier": self._barrier,
        }
        assert {*self._handlers, "admin.switch_check"} == set(SWITCH_OPERATIONS), "an operation has no handler"

    def handle(self, request: NodeRequest, tick: Tick, out: Effects) -> Reply | None:
        """Serve one of ``SWITCH_OPERATIONS``. Return the reply, or None if it is sent later.

        Raises:
            ClientError: The request is invalid, or the switch cannot continue.
        """
        self._follow_topology(tick.now, out)
        fields, copy, op = request.fields, self._copy, request.call.op
        if op == "admin.switch_check":
            return self._check(fields, tick.now)
        name, generation = str(fields.get("ks")), _number(fields, "generation")
        if copy is None or self._context.topology.state.switch_to(name, generation) is None:
            if _number(fields, "epoch") > self._context.topology.epoch:
                raise StaleEpoch("the node has not stored the topology of the switch yet; try again")
            raise changes.switch_ended(name)
        if copy.changed is None and op != "admin.switch_track":
            raise BadRequest("the node has restarted during the switch")
        copy.heard_at, copy.cancel_at = tick.now, tick.now + LEASE_SECONDS
        try:
            return self._handlers[op](copy, request, tick, out)
        except CorruptionError as error:
            raise Corrupt(f"{error}; rebuild the node from an empty data directory") from error

    def step(self, tick: Tick, out: Effects) -> None:
        """Answer a waiting barrier, and end a freeze or a switch whose time is up."""
        self._gate.finish_step(tick.now, out)
        self._follow_topology(tick.now, out)
        if (copy := self._copy) is None:
            return
        copy.has_rolled_back |= tick.append_failed
        if copy.barrier is not None:
            self._poll_barrier(copy, *copy.barrier, out)
        if self._is_proposing:
            return
        stagger, target = self._context.me * _STAGGER_SECONDS, copy.switch.target
        change: Callable[[Document], Document]
        match copy.phase:
            case _ if tick.now >= copy.cancel_at + stagger:
                change = partial(changes.cancel, name=target.name, generation=target.generation)
            case _Frozen(thaw_at) if tick.now >= thaw_at + stagger:
                change = partial(changes.thaw, frozen_in=copy.switch.frozen_in)
            case _Frozen(thaw_at):
                out.wake(min(thaw_at, copy.cancel_at) + stagger)
                return
            case _Serving():
                out.wake(copy.cancel_at + stagger)
                return
        self._is_proposing = True
        self._membership.propose(change, self._proposal_done, tick.now)
        out.wake(tick.now)

    def _proposal_done(self, outcome: Document | ClientError) -> None:
        self._is_proposing = False
        # A node that cannot store the decided document would otherwise propose the same change in every step.
        if (copy := self._copy) is not None:
            copy.cancel_at += _RETRY_SECONDS
            if isinstance(copy.phase, _Frozen):
                copy.phase.thaw_at += _RETRY_SECONDS

    def _follow_topology(self, now: float, out: Effects) -> None:
        switch, copy = self._context.topology.state.switch, self._copy
        if copy is not None and copy.switch is switch:
            return
        if copy is not None and (switch is None or switch.target != copy.switch.target):
            if copy.barrier is not None:
                out.fail(copy.barrier[0], changes.switch_ended(copy.source.name))
            self._context.changes.track(None)
            copy = self._copy = None
        if switch is None:
            return
        if copy is None:
            source = self._context.keyspaces[switch.target.name]
            copy = self._copy = _Copy(switch._replace(frozen_in=0), source, now, now + LEASE_SECONDS)
        if switch.frozen_in != copy.switch.frozen_in:
            copy.phase = _Frozen(now + FREEZE_SECONDS) if switch.frozen_in else _Serving()
        copy.switch = switch

    def _check(self, fields: Fields, now: float) -> Reply:
        if self._copy is not None:
            return {"switching": self._copy.source.name, "idle_ms": int((now - self._copy.heard_at) * 1000)}
        if reasons := self._unready_reasons():
            raise NoQuorum(f"the node is not ready: {'; '.join(reasons.values())}")
        self._check_disk()
        keyspace = self._context.keyspaces.get(str(fields.get("ks", "")))
        return {} if keyspace is None else self._check_room(keyspace)

    def _check_room(self, keyspace: Keyspace) -> Reply:
        """Check that a copy fits, and return the sizes, because other nodes may need room on the same disk."""
        engine = self._context.engine
        room_bytes = reserve_of(engine).room_bytes
        size_bytes = engine.range_bytes(*key_range(keyspace.space)) if isinstance(engine, SizedEngine) else 0
        if room_bytes is not None and size_bytes > room_bytes:
            raise ReadOnly(
                f"a second copy of {keyspace.name} needs about {size_bytes >> 20:,} MiB, and the node's disk has room "
                f"for {room_bytes >> 20:,} MiB; enlarge the disk, or delete keys and run kvbus flush and kvbus compact"
            )
        disk_id = self._context.metrics.resources().get("disk_id")
        if room_bytes is None or disk_id is None:
            return {}
        return {"needed_mib": size_bytes >> 20, "room_mib": room_bytes >> 20, "disk_id": disk_id}

    def _check_disk(self) -> None:
        free_mib = self._context.metrics.resources().get("disk_free_mib", inf)
        reserve = reserve_of(self._context.engine)
        if self._context.engine.read_only or (reserve.is_full if reserve.size_bytes else free_mib < _MIN_FREE_MIB):
            raise ReadOnly("the node's disk is nearly full, and a switch stores the keyspace twice; free disk space")

    def _track(self, copy: _Copy, request: NodeRequest, tick: Tick, out: Effects) -> Reply:
        partitions, count = request.fields.get("partitions"), self._context.topology.partitions
        items = cast("list[object]", partitions) if type(partitions) is list else [None]
        if not all(type(each) is int and 0 <= each < count for each in items):
            raise BadRequest(f"partitions must be an array of integers from 0 to {count - 1}")
        if copy.changed is None:
            copy.partitions = cast("list[int]", items)
            copy.changed = ChangedKeys(map(copy.source.engine_head, copy.partitions))
            self._context.changes.track(copy.changed)
        return {}

    def _read(self, copy: _Copy, request: NodeRequest, tick: Tick, out: Effects) -> Reply:
        """Return the records after a partition key, or the records of the first of some keys."""
        engine, space = self._context.engine, copy.source.engine_head(0)[:_SPACE_BYTES]
        self._modes[copy.source.mode].switcher().check_replicas(copy.partitions)
        if "after" in request.fields:
            after = request.fields["after"]
            if type(after) is not bytes or len(after) < ENGINE_HEAD_BYTES - _SPACE_BYTES:
                raise BadRequest("after must be a partition key")
            start = space + after
            pairs = iterate(engine, start + b"\0", start[:ENGINE_HEAD_BYTES] + AFTER_KEYS)
        else:
            pairs = ((key, engine.get(key) or b"") for key in self._engine_keys(copy, request.fields))
        keys, records, size, has_more = list[bytes](), list[bytes](), 0, False
        for key, record in pairs:
            if has_more := len(keys) == _PAGE_KEYS or size >= _PAGE_BYTES:
                break
            keys.append(key)
            records.append(record)
            size += len(record)
        return {"keys": _partition_keys(keys), "records": pack_full_column(records), "more": has_more}

    def _load(self, copy: _Copy, request: NodeRequest, tick: Tick, out: Effects) -> Reply | None:
        """Merge the source's records of each key, and write the results to the target."""
        fields, source, target = request.fields, copy.source, copy.switch.target
        keys, records = self._engine_keys(copy, fields), _column(fields, "records")
        if len(keys) != len(records):
            raise BadRequest("keys and records must have the same length")
        by_key: dict[bytes, list[bytes]] = {}
        for key, record in zip(keys, records, strict=True):
            if record:
                by_key.setdefault(key, []).append(record)
        try:
            page = (
                self._modes[source.mode]
                .switcher()
                .resolve(source, by_key, tick.wall_ms, keeps_newest=fields.get("newest") is True)
            )
        except ValueError as error:
            raise Corrupt(f"a record of {source.name} is malformed: {error}") from error
        self._use_number(copy, fields)
        found: dict[bytes, Row] = {}
        siblings: dict[bytes, None] = {}
        for row in map(Row, page.keys, page.values, page.expiries_ms):
            if found.setdefault(row.key, row) is not row:
                siblings[row.key] = None
        confirmed_ms = self._context.confirmed_ms(tick.wall_ms)
        live = {key: row for key, row in found.items() if not 0 < row.expiry_ms <= confirmed_ms}
        user_keys = {key[ENGINE_HEAD_BYTES:]: key for key in keys}
        rows = [live.get(key) or Row(key, None, 0) for key in user_keys if key not in siblings]
        reply: Reply = {"siblings": _partition_keys([user_keys[key] for key in siblings]), "live": len(live)}
        if not rows:
            return {**reply, "errors": []}
        call = Call(request.call.origin, request.call.id, "mput", "put", len(rows), True)
        call.fields = reply
        self._modes[target.mode].switcher().load(target, rows, call, _deadline_ms(fields), tick, out)
        return None

    def _changes(self, copy: _Copy, request: NodeRequest, tick: Tick, out: Effects) -> Reply:
        """Remove and return the oldest changed keys."""
        assert copy.changed is not None
        self._check_disk()
        self._modes[copy.source.mode].switcher().check_replicas(copy.partitions)
        if copy.changed.has_overflowed:
            raise BadRequest("the keyspace is written faster than it can be copied; switch it at a quieter time")
        uses_snapshots = bool(copy.partitions and self._modes[copy.source.mode].replica_states())
        if copy.has_rolled_back or (copy.changed.is_invalidated and uses_snapshots):
            raise BadRequest("the node's replicas were rolled back or replaced during the switch")
        self._use_number(copy, request.fields)
        return {"keys": _partition_keys(copy.changed.pop(_PAGE_KEYS)), "more": bool(copy.changed)}

    def _confirm(self, copy: _Copy, request: NodeRequest, tick: Tick, out: Effects) -> Reply:
        """Report the freeze that this node confirms. The node acts only on documents that are on its disk."""
        topology, links = self._context.topology, self._context.links
        if (links.reachable() & topology.member_mask).bit_count() < majority(topology.member_mask):
            # A freeze would wait for this node until its time is up.
            raise NoQuorum("a switch needs every member, and this node cannot reach a majority of them")
        return {
            "epoch": self._context.topology.epoch,
            "frozen_in": copy.switch.frozen_in,
            "drained": self._gate.is_drained,
            "slow": self._gate.has_slow_calls(tick.now),
        }

    def _barrier(self, copy: _Copy, request: NodeRequest, tick: Tick, out: Effects) -> None:
        if copy.barrier is not None:
            out.fail(copy.barrier[0], BadRequest("a later request has replaced this barrier"))
        switcher, deadline_ms = self._modes[copy.source.mode].switcher(), _deadline_ms(request.fields)
        copy.barrier = request.call, switcher.barrier(copy.source, copy.partitions, deadline_ms, tick.now, out)

    def _poll_barrier(self, copy: _Copy, call: Call, has_passed: Callable[[], bool], out: Effects) -> None:
        try:
            if not has_passed():
                return
            out.reply(call)
        except ClientError as error:
            out.fail(call, error)
        copy.barrier = None

    def _use_number(self, copy: _Copy, fields: Fields) -> None:
        """Reject a request that a client has sent again after it lost its connection."""
        number = _number(fields, "number")
        if number in copy.numbers:
            raise BadRequest("the connection to the node was lost during a request")
        copy.numbers[number] = None
        if len(copy.numbers) > _REMEMBERED_NUMBERS:
            del copy.numbers[next(iter(copy.numbers))]

    def _engine_keys(self, copy: _Copy, fields: Fields) -> list[bytes]:
        space, most_bytes = copy.source.engine_head(0)[:_SPACE_BYTES], self._context.limits.key_bytes
        keys, partitions = [space + key for key in _column(fields, "keys")], self._context.topology.partitions
        if not all(
            0 < len(key) - ENGINE_HEAD_BYTES <= most_bytes and partition_of_key(key) < partitions for key in keys
        ):
            raise BadRequest("keys must be partition keys")
        return keys


def _partition_keys(engine_keys: Sequence[bytes]) -> bytes:
    return pack_full_column([key[_SPACE_BYTES:] for key in engine_keys])


def _column(fields: Fields, name: str) -> list[bytes]:
    value = fields.get(name)
    try:
        return unpack_full_column(value if type(value) is bytes else b"")[0]
    except ValueError as error:
        raise BadRequest(f"{name} must be a column") from error


def _number(fields: Fields, name: str) -> int:
    value = fields.get(name)
    if type(value) is not int or value < 0:
        raise BadRequest(f"{name} must be an unsigned integer")
    return value


def _deadline_ms(fields: Fields) -> int:
    return max(1, int(cast("int", fields.get("deadline_ms") or DEFAULT_DEADLINE_MS) * DEADLINE_SHARE))
