"""A complete example mode that serves as a template for third-party modes.

Each key is stored only on its first owner, and other nodes forward requests to that owner. The version token counts the
writes to the key.
"""

from collections.abc import Callable
from functools import partial
from itertools import count, islice
from typing import Any

from kvbus.core.capabilities import Capabilities
from kvbus.core.commit_waiters import CommitWaiters
from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES, Keyspace, partition_of_key
from kvbus.core.locator import Locator
from kvbus.core.request import DEADLINE_SHARE, Options, RequestColumns, ScanRequest
from kvbus.core.tick import Effects, Tick
from kvbus.core.types import NodeIndex
from kvbus.errors import BadRequest, ReadOnly, error_from_map
from kvbus.ports.mode import Mode, ModeContext
from kvbus.wire.cbor import decode_map, dumps

Answer = dict[str, Any]
"""The result of one operation, or an error map with a ``code``."""
Done = Callable[[list[Answer], Effects], None]
REQUEST, REPLY = 0xF0, 0xF1
SCAN_KEYS = 100
CONFLICT = {"code": "conflict", "message": "the key has changed; read it again for a new token", "definite": True}
DISK_FULL = {"code": "read_only", "message": "the disk is full; free some space", "definite": True}
OWNER_DOWN = {"code": "no_quorum", "message": "the key's owner is unreachable; start it", "definite": True}
TIMEOUT = {"code": "timeout", "message": "the key's owner has not responded; retry", "definite": False}


class PrimaryMode(Mode):
    token_name = "ctx"

    def __init__(self, node: ModeContext) -> None:
        self._node, self._waiters = node, CommitWaiters(node.engine)
        self._locators = {name: Locator(node.topology, keyspace) for name, keyspace in node.keyspaces.items()}
        # The deadline, size and callback of each batch in flight. Its id is not reused after a restart.
        self._batches: dict[int, tuple[float, int, Done]] = {}
        self._ids = count(node.incarnation << 32)

    def open(self, keyspace: Keyspace) -> None:
        self._locators[keyspace.name] = Locator(self._node.topology, keyspace)

    def pending(self) -> int:
        return sum(size for _, size, _ in self._batches.values())

    def step(self, tick: Tick, out: Effects) -> None:
        self._waiters.take(tick, out)
        for peer, frame in tick.frames:
            try:
                self._receive(peer, frame, tick.now, out)
            except (ValueError, LookupError, TypeError):
                self._node.metrics.peer_protocol_errors_total += 1
        for columns in tick.requests:
            self._start_operations(columns, tick.now, out)
        for scan in tick.scans:
            self._start_scan(scan, tick.now, out)
        for batch, (deadline, size, _) in list(self._batches.items()):
            if tick.now >= deadline:
                self._finish(batch, [TIMEOUT] * size, out)
            else:
                out.wake(deadline)

    # The coordinator sends each operation to its owner and replies to the client.

    def _start_operations(self, columns: RequestColumns, now: float, out: Effects) -> None:
        keys = self._locators[columns.keyspace].engine_keys(columns.keys)
        by_owner: dict[NodeIndex, list[int]] = {}
        for i, key in enumerate(keys):
            by_owner.setdefault(self._node.topology.owners[partition_of_key(key)][0], []).append(i)
        for owner, chosen in by_owner.items():
            writes = columns.kind != "get"
            batch = [
                ["write", keys[i], columns.contexts[i], columns.values[i]] if writes else ["get", keys[i]]
                for i in chosen
            ]
            self._send(owner, batch, columns.options, partial(_reply, columns.select(chosen)), now, out)

    def _start_scan(self, scan: ScanRequest, now: float, out: Effects) -> None:
        """Read one page from one partition. The cursor holds the partition and the first key to read."""
        cursor, owners = scan.cursor or bytes(2), self._node.topology.owners
        partition = int.from_bytes(cursor[:2], "big")
        if len(cursor) < 2 or partition >= len(owners):
            out.fail(scan.call, BadRequest("cursor must be the bytes of an earlier reply"))
            return
        head = self._node.keyspaces[scan.keyspace].engine_head(partition)
        start, end = head + max(cursor[2:], scan.prefix), head + scan.prefix + AFTER_ALL
        following = (partition + 1).to_bytes(2, "big") if partition + 1 < len(owners) else None
        batch = [["scan", start, end, min(scan.limit, SCAN_KEYS)]]
        self._send(owners[partition][0], batch, scan.options, partial(_reply_page, scan, following), now, out)

    def _send(self, owner: NodeIndex, batch: list[Any], options: Options, done: Done, now: float, out: Effects) -> None:
        number = next(self._ids)
        self._batches[number] = now + options.deadline_ms / 1000 * DEADLINE_SHARE, len(batch), done
        if owner == self._node.me:
            self._execute(owner, number, batch, now, out)
        elif self._node.links.reachable() >> owner & 1:
            out.send_peer(owner, bytes([REQUEST]) + dumps({"id": number, "batch": batch}))
        else:
            self._finish(number, [OWNER_DOWN] * len(batch), out)

    def _receive(self, peer: NodeIndex, frame: bytes, now: float, out: Effects) -> None:
        fields: dict[str, Any] = decode_map(frame[1:])
        if frame[0] == REQUEST:
            self._execute(peer, fields["id"], fields["batch"], now, out)
        else:
            self._finish(fields["id"], fields["answers"], out)

    def _finish(self, batch: int, answers: list[Answer], out: Effects) -> None:
        if batch in self._batches:
            self._batches.pop(batch)[2](answers, out)

    # The owner executes the operations, and answers when everything that they have seen is durable.

    def _execute(self, sender: NodeIndex, number: int, batch: list[Any], now: float, out: Effects) -> None:
        functions: dict[str, Callable[..., Answer]] = {
            "get": self._get,
            "write": partial(self._write, out),
            "scan": self._scan,
        }
        answers = [functions[kind](*arguments) for kind, *arguments in batch]

        def answer(is_durable: bool, now: float, out: Effects) -> None:
            final = answers if is_durable else [DISK_FULL] * len(answers)
            if sender == self._node.me:
                self._finish(number, final, out)
            else:
                out.send_peer(sender, bytes([REPLY]) + dumps({"id": number, "answers": final}))

        self._waiters.when_synced(answer, now, out)

    def _get(self, key: bytes) -> Answer:
        record = self._node.engine.get(key) or bytes(9)  # Layout: token, has-value flag, value.
        return {"token": record[:8], "values": [record[9:]] if record[8] else []}

    def _write(self, out: Effects, key: bytes, context: bytes | None, value: bytes | None) -> Answer:
        token = self._get(key)["token"]
        if context not in (None, token):
            return CONFLICT
        token = (int.from_bytes(token, "big") + 1).to_bytes(8, "big")
        try:
            self._node.engine.apply([key], [token + (b"\0" if value is None else b"\1" + value)])
        except ReadOnly:
            return DISK_FULL
        out.commit = True
        return {"token": token}

    def _scan(self, start: bytes, end: bytes, limit: int) -> Answer:
        found = list(islice((each for each in self._node.engine.scan(start, end) if each[1][8]), limit))
        return {
            "keys": [key[ENGINE_HEAD_BYTES:] for key, _ in found],
            "values": [record[9:] for _, record in found],
            "cursor": found[-1][0][ENGINE_HEAD_BYTES - 2 :] + b"\0" if len(found) == limit else None,
        }


def _reply(columns: RequestColumns, answers: list[Answer], out: Effects) -> None:
    for call, slot, answer in zip(columns.calls, columns.slots, answers, strict=True):
        if "code" in answer:
            is_complete = call.refuse(slot, error_from_map(answer))
        else:
            is_complete = call.settle(slot, answer["token"], answer.get("values"))
        if is_complete:
            out.reply(call)


def _reply_page(scan: ScanRequest, following: bytes | None, answers: list[Answer], out: Effects) -> None:
    (page,) = answers
    if "code" in page:
        out.fail(scan.call, error_from_map(page))
        return
    scan.call.fields = {"keys": page["keys"], "cursor": page["cursor"] or following}
    if scan.with_values:
        scan.call.fields["values"] = [[value] for value in page["values"]]
    out.reply(scan.call)


OPERATIONS = {
    "get": frozenset[str](),
    "put": frozenset({"ctx"}),
    "delete": frozenset({"ctx"}),
    "scan": frozenset[str](),
}


class PrimaryPlugin:
    name, frame_kinds, operations, create = "primary", range(REQUEST, REPLY + 1), OPERATIONS, PrimaryMode
    capabilities = Capabilities(
        settings=(),
        replicas=1,
        opens_keyspaces=True,
        read_quorum="1 of 1",
        write_quorum="1 of 1",
        read_sees="the last write",
        without_quorum="rejected",
    )
