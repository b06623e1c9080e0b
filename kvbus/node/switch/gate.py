"""The gate that pauses the requests for a keyspace while its mode is switched.

From the beginning of a switch, the gate tracks the calls that it admits. While the topology marks the keyspace as
frozen, the gate holds new requests, reads included. The node is *drained* when the admitted calls have been answered.
When the freeze ends, the held requests run in whichever mode the keyspace then has.
"""

from collections.abc import Container, Mapping
from dataclasses import dataclass, field, replace
from math import ceil, inf

from kvbus.core.operations import MODE_OPTIONS
from kvbus.core.request import Call, Options, RequestColumns, ScanRequest
from kvbus.core.tick import Effects, Tick
from kvbus.errors import ClientError, Overloaded, StaleEpoch
from kvbus.ports.mode import Mode, ModeContext
from kvbus.wire.client_requests import ServedKeyspace

_WAIT_SHARE = 0.75
"""A request that has been held for this fraction of its deadline is rejected, because it would time out."""
_DEADLINE_STEP_MS = 50
"""Waiting time is rounded up to this step, so that requests keep equal deadlines and can be batched."""
_RETRY_AFTER_MS = 20
_SLOW_SECONDS = 0.5


@dataclass(slots=True)
class _AwaitingEarlierCalls:
    """The phase in which operations from before the switch, which the gate has not seen, may still be in flight.

    Attributes:
        others: The admitted calls of the mode's other keyspaces that have no reply yet.
    """

    others: dict[Call, None] = field(default_factory=dict[Call, None])


class _TrackingAllCalls:
    """The phase in which the gate knows every call of the keyspace that is in flight."""


class SwitchGate:
    """Filters the requests of each tick while ``is_active``. ``served`` describes the operations of each keyspace."""

    def __init__(self, context: ModeContext, modes: Mapping[str, Mode], served: Mapping[str, ServedKeyspace]) -> None:
        self._topology, self._keyspaces, self._limits = context.topology, context.keyspaces, context.limits
        self._modes, self._served = modes, served
        self.is_active = False
        # The name and the source's generation of the keyspace whose calls are tracked.
        self._tracked: tuple[str, int] | None = None
        # The admitted calls of that keyspace that have no reply yet, with the times of their admission.
        self._in_flight: dict[Call, float] = {}
        self._phase: _AwaitingEarlierCalls | _TrackingAllCalls = _TrackingAllCalls()
        # The held requests with their arrival times.
        self._held: list[tuple[RequestColumns, float]] = []
        self._held_scans: list[tuple[ScanRequest, float]] = []
        self._held_operations = 0
        self._expire_at = inf
        self.apply_topology()

    def apply_topology(self) -> None:
        """Start or stop tracking calls. Call this after the keyspaces have been updated."""
        switch = self._topology.state.switch
        tracked = None if switch is None else (switch.target.name, self._keyspaces[switch.target.name].generation)
        if tracked != self._tracked:
            self._tracked, self._in_flight, self._phase = tracked, {}, _AwaitingEarlierCalls()
        self.is_active = self.is_active or tracked is not None

    @property
    def is_drained(self) -> bool:
        """Whether every call that was admitted to the keyspace has been answered."""
        return isinstance(self._phase, _TrackingAllCalls) and not self._in_flight

    def has_slow_calls(self, now: float) -> bool:
        """Return whether a call has been in flight for so long that it would probably prolong a freeze."""
        oldest = next(iter(self._in_flight.values()), now)
        return isinstance(self._phase, _AwaitingEarlierCalls) or now > oldest + _SLOW_SECONDS

    def pending(self) -> int:
        """Return the number of held operations."""
        return self._held_operations

    def admit(self, tick: Tick, out: Effects) -> Tick:
        """Return ``tick`` without the requests that must wait."""
        switch = self._topology.state.switch
        if switch is not None and switch.frozen_in and not tick.is_stopping:
            tick = self._hold(switch.target.name, tick, out)
        if self._tracked is None:
            return tick
        name, keyspaces = self._tracked[0], self._keyspaces
        admitted = [(each.keyspace, each.calls) for each in tick.requests]
        for keyspace, calls in admitted + [(each.keyspace, [each.call]) for each in tick.scans]:
            if keyspace == name:
                self._in_flight |= dict.fromkeys(calls, tick.now)
            elif isinstance(self._phase, _AwaitingEarlierCalls) and keyspaces[keyspace].mode == keyspaces[name].mode:
                self._phase.others |= dict.fromkeys(calls)
        return tick

    def finish_step(self, now: float, out: Effects) -> None:
        """Forget the calls that the step has answered. The gate stays active until the step that ends the switch."""
        for call in out.replies:
            self._in_flight.pop(call, None)
        if isinstance(self._phase, _AwaitingEarlierCalls) and self._tracked is not None:
            for call in out.replies:
                self._phase.others.pop(call, None)
            # The mode only counts its operations, so the earlier ones have finished once the tracked ones make up the
            # count. The operations of a divided call may not have reached the mode yet.
            tracked = sum(call.remaining for call in (*self._in_flight, *self._phase.others) if not call.is_divided)
            if self._modes[self._keyspaces[self._tracked[0]].mode].pending() <= tracked:
                self._phase = _TrackingAllCalls()
        if self._held_operations:
            out.wake(self._expire_at)
        self.is_active = self._tracked is not None

    def carry_over(self, columns: RequestColumns, out: Effects) -> list[RequestColumns]:
        """Return the operations that can run in their keyspace's current mode, although they were parsed earlier.

        The others are rejected with an error that clients retry. The parser then names what the new mode lacks.
        """
        served = self._served[columns.keyspace]
        is_served = _supports(served, columns.kind, columns.options)
        contexts = columns.contexts or [None] * len(columns.calls)
        # A call has one kind of version token. The parts of a divided batch of writes may have different contexts.
        unfit = {
            call: None
            for call, context in zip(columns.calls, contexts, strict=True)
            if call.token_name != served.token_name
            and (not is_served or context is not None or (_is_divided_batch(call) and columns.kind != "get"))
        }
        reject(_select(columns, unfit, is_chosen=True), _switched(columns.keyspace, served), out)
        columns = _select(columns, unfit, is_chosen=False)
        for call in columns.calls:
            call.token_name = served.token_name
        return [columns] if columns.calls else []

    def carry_over_scan(self, scan: ScanRequest, out: Effects) -> list[ScanRequest]:
        """Do the same as :meth:`carry_over` for a scan. Its cursor is valid in both modes."""
        served = self._served[scan.keyspace]
        if _supports(served, "scan", scan.options) and (scan.index is None or "index" in served.operations["scan"]):
            return [scan]
        out.fail(scan.call, _switched(scan.keyspace, served))
        return []

    def release(self, now: float) -> tuple[list[RequestColumns], list[ScanRequest]]:
        """Remove and return the held requests and scans. Their deadlines are reduced by the time that they waited."""
        held, held_scans = self._take_held(now)
        for columns, arrived_at in held:
            columns.options = _deduct(columns.options, now - arrived_at)
        scans = [replace(scan, options=_deduct(scan.options, now - arrived_at)) for scan, arrived_at in held_scans]
        return [columns for columns, _ in held], scans

    def _take_held(self, now: float) -> tuple[list[tuple[RequestColumns, float]], list[tuple[ScanRequest, float]]]:
        held = self._held, self._held_scans
        for columns, _ in self._held:
            columns.leave_queue(now)
        for scan, _ in self._held_scans:
            scan.call.leave_queue(now)
        self._held, self._held_scans, self._held_operations, self._expire_at = [], [], 0, inf
        return held

    def _hold(self, name: str, tick: Tick, out: Effects) -> Tick:
        if tick.now >= self._expire_at:
            held, held_scans = self._take_held(tick.now)
            for columns, arrived_at in held:
                self._hold_columns(columns, arrived_at, tick.now, out)
            for scan, arrived_at in held_scans:
                self._hold_scan(scan, arrived_at, tick.now, out)
        requests = [columns for columns in tick.requests if columns.keyspace != name]
        for columns in [each for each in tick.requests if each.keyspace == name]:
            # An admitted batch cannot finish while its other operations wait behind a held one on the same key.
            has_waiting = any(map(_is_divided_batch, self._in_flight))
            waited = {call: None for call in columns.calls if has_waiting and call.is_divided}
            requests += [_select(columns, waited, is_chosen=True)] if waited else []
            self._hold_columns(_select(columns, waited, is_chosen=False), tick.now, tick.now, out)
        for scan in tick.scans:
            if scan.keyspace == name:
                self._hold_scan(scan, tick.now, tick.now, out)
        return tick.replace(requests=requests, scans=[scan for scan in tick.scans if scan.keyspace != name])

    def _hold_columns(self, columns: RequestColumns, arrived_at: float, now: float, out: Effects) -> None:
        if not self._reserve(len(columns.calls), columns.options, arrived_at, now):
            reject(columns, _paused(columns.keyspace), out)
        elif columns.calls:
            self._held.append((columns, arrived_at))

    def _hold_scan(self, scan: ScanRequest, arrived_at: float, now: float, out: Effects) -> None:
        if self._reserve(1, scan.options, arrived_at, now):
            self._held_scans.append((scan, arrived_at))
        else:
            out.fail(scan.call, _paused(scan.keyspace))

    def _reserve(self, operations: int, options: Options, arrived_at: float, now: float) -> bool:
        """Count operations as held. Return False if they have waited too long, or if too many are held."""
        expires_at = arrived_at + options.deadline_ms * _WAIT_SHARE / 1000
        if now >= expires_at or self._held_operations + operations > self._limits.pending_ops:
            return False
        self._held_operations += operations
        self._expire_at = min(self._expire_at, expires_at)
        return True


def reject(columns: RequestColumns, error: ClientError, out: Effects) -> None:
    """Fail every operation in ``columns``, and reply to each call that is complete as a result."""
    for call, slot in zip(columns.calls, columns.slots, strict=True):
        if not call.refuse(slot, error):
            continue
        if call.is_divided:
            # Another part of the call may already have been executed, so the call must not fail as a whole.
            out.reply(call)
        else:
            out.fail(call, error)


def _supports(served: ServedKeyspace, kind: str, options: Options) -> bool:
    names = served.operations.get(kind)
    return names is not None and all(name in names for name in MODE_OPTIONS if getattr(options, name))


def _is_divided_batch(call: Call) -> bool:
    return call.is_divided and len(call.tokens) > 1


def _select(columns: RequestColumns, calls: Container[Call], *, is_chosen: bool) -> RequestColumns:
    return columns.select([index for index, call in enumerate(columns.calls) if (call in calls) == is_chosen])


def _deduct(options: Options, seconds: float) -> Options:
    waited_ms = ceil(seconds * 1000 / _DEADLINE_STEP_MS) * _DEADLINE_STEP_MS
    return options._replace(deadline_ms=max(1, options.deadline_ms - waited_ms))


def _paused(name: str) -> Overloaded:
    return Overloaded(
        f"keyspace {name} is paused while its mode is switched; the request was not applied, so it can be retried",
        details={"retry_after_ms": _RETRY_AFTER_MS},
    )


def _switched(name: str, served: ServedKeyspace) -> StaleEpoch:
    return StaleEpoch(f"keyspace {name} was switched to mode {served.mode}; the request was not applied; send it again")
