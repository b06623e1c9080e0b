"""The topology document: all that the members agree on about themselves, numbered by epochs from 1.

Epoch 1 follows from the configuration and is written nowhere. Each later one is decided by a majority (``voters``) and
kept by every node. It is text in JSON, with a check sum, on the disk and between nodes alike.

A *move* carries one replica of a partition from its last owner to another node, as one would carry a disk: no quorum
changes. It stays in ``moves`` until the taker has everything.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, cast
from zlib import crc32

from kvbus.core.keyspace import Keyspace
from kvbus.core.membership.features import FEATURES, gated_settings, gated_values
from kvbus.core.topology.member import Member
from kvbus.core.types import Epoch, NodeIndex

FORMAT = 1
FORMAT_WITH_FEATURES = 2
"""The format of a document that has ``features``. Versions that would ignore that field reject this format."""
FIRST_EPOCH = Epoch(1)
KEYSPACE_SETTINGS = ("name", "mode", "r", "w", "availability", "conflicts")
"""The settings that a document has for every keyspace. Those of features are added where they are used."""
Rows = tuple[tuple[NodeIndex, ...], ...]
"""By partition, its replicas in preference order."""


class Move(NamedTuple):
    """A replica that ``taker`` owns since ``epoch`` and does not have whole yet; ``giver`` has it, if anybody has."""

    taker: NodeIndex
    giver: NodeIndex | None
    epoch: Epoch


@dataclass(frozen=True, kw_only=True, slots=True)
class Entry:
    """A member, and what the cluster has decided about it.

    ``voter`` names what its data directory remembers of decisions: the votes of one that comes with another name count
    only where all voters gave theirs. ``is_leaving`` and ``is_gone`` follow each other. An id is never given again.
    """

    member: Member
    voter: str = ""
    is_leaving: bool = False
    is_gone: bool = False


@dataclass(frozen=True, kw_only=True, slots=True)
class Document:
    """One epoch's topology.

    An entry's position is the member's short id. ``goal`` is what moves lead to: who is in a row there and not in that
    of ``owners`` copies the partition and then takes it over. Nobody counts as a replica for requests under an epoch
    before ``least``. ``founders`` are the first members as they were configured then.
    """

    epoch: Epoch
    entries: tuple[Entry, ...]
    founders: tuple[Member, ...]
    replicas: int | Mapping[str, int]
    owners: Rows
    goal: Rows
    moves: Mapping[int, Move] = field(default_factory=dict[int, Move])
    least: Epoch = FIRST_EPOCH
    grown: Epoch = FIRST_EPOCH
    """When partitions last got one more replica than before."""
    keyspaces: tuple[Keyspace, ...] = ()
    """Those that were added or changed since the cluster was made; the others are in each node's configuration."""
    raft_groups: int | None = None
    """How many Raft groups the partitions share; None: each has its own."""
    features: tuple[str, ...] = ()
    """The features that every member must support. None is ever removed, because stored data may depend on it."""

    def living(self) -> list[NodeIndex]:
        """Return the members that have not gone."""
        return [NodeIndex(i) for i, entry in enumerate(self.entries) if not entry.is_gone]

    def named(self, name: str) -> NodeIndex | None:
        """Return the living member of this name."""
        return next((node for node in self.living() if self.entries[node].member.name == name), None)

    def voters(self) -> list[NodeIndex]:
        """Return who decides the next document.

        These are the owners of partitions, as a new node might never start, and witnesses; of an even number all but
        the last owner, who would only be one more to wait for. The first change needs all members: earlier versions
        know no documents.
        """
        if self.epoch == 1:
            return self.living()
        owners = sorted({node for row in self.owners for node in row if not self.entries[node].is_gone})
        witnesses = [node for node in self.living() if self.entries[node].member.witness]
        if isinstance(self.replicas, Mapping) and len(self.replicas) + len(witnesses) > 2:
            owners = self._by_copies(owners, self.replicas)
        voters = owners + witnesses
        if not len(voters) % 2:
            del voters[len(owners) - 1 if len(owners) > 1 else -1]
        return voters

    def _by_copies(self, owners: list[NodeIndex], replicas: Mapping[str, int]) -> list[NodeIndex]:
        """Give each data centre votes by its copies, however many nodes it has: so its loss leaves a majority."""
        sites = {dc: [node for node in owners if self.entries[node].member.dc == dc] for dc in replicas}
        times = max(1, min((len(nodes) // replicas[dc] for dc, nodes in sites.items() if nodes), default=1))
        chosen = sorted((nodes[: times * replicas[dc]] for dc, nodes in sites.items()), key=len)
        return [node for nodes in chosen for node in nodes] or owners

    def is_decided_by(
        self, answers: Mapping[NodeIndex, str], after: Document | None, unable: Collection[NodeIndex] = ()
    ) -> bool:
        """Say whether the members that answered, each with its ``voter`` name, are enough to decide ``after``.

        Where too few are known by their memories all must answer, but for one that ``after`` gives up or replaces: of
        three or more, two such sets still have a member in common. The first change, before which nobody is known, may
        do that to any minority. That minority may include voters that are ``unable`` to write their vote, because their
        refusal shows that their version knows topology documents.
        """
        voters = self.voters()
        sound = [node for node in voters if answers.get(node) == self.entries[node].voter != ""]
        if len(sound) > len(voters) // 2:
            return True
        silent = [node for node in voters if node not in answers]
        if after is None or 2 * len(silent) >= len(voters) or (len(silent) > 1 and self.epoch > FIRST_EPOCH):
            return not silent
        if self.epoch == FIRST_EPOCH:
            silent = [node for node in silent if node not in unable]
        return all(
            after.entries[each].is_gone or after.entries[each].voter != self.entries[each].voter for each in silent
        )

    def next(self) -> Document:
        """Return the following document, in which all is as it was."""
        return replace(self, epoch=Epoch(self.epoch + 1))

    def with_entry(self, node: NodeIndex, entry: Entry) -> tuple[Entry, ...]:
        """Return the entries with another one for ``node``."""
        return (*self.entries[:node], entry, *self.entries[node + 1 :])

    def encode(self) -> bytes:
        """Encode for the disk and for other nodes."""
        fields = {
            "format": FORMAT_WITH_FEATURES if self.features else FORMAT,
            "epoch": self.epoch,
            "members": [
                {
                    **_member_fields(entry.member),
                    "voter": entry.voter,
                    **({"leaving": True} if entry.is_leaving else {}),
                    **({"gone": True} if entry.is_gone else {}),
                }
                for entry in self.entries
            ],
            "founders": [_member_fields(member) for member in self.founders],
            "replicas": self.replicas if isinstance(self.replicas, int) else dict(self.replicas),
            "owners": self.owners,
            "goal": self.goal,
            "moves": [[partition, *move] for partition, move in sorted(self.moves.items())],
            "least": self.least,
            "grown": self.grown,
            **({"keyspaces": [_keyspace_fields(each) for each in self.keyspaces]} if self.keyspaces else {}),
            **({"raft_groups": self.raft_groups} if self.raft_groups else {}),
            **({"features": self.features} if self.features else {}),
        }
        return json.dumps({**fields, "check": _check(fields)}).encode()


def decode_document(data: bytes) -> Document:
    """Decode what :meth:`Document.encode` made.

    Raises:
        ValueError: it is damaged, or has a format, feature or keyspace setting of a later version.
    """
    try:
        fields = cast("dict[str, object]", json.loads(data))
        check = fields.pop("check", None)
        if fields["format"] not in (FORMAT, FORMAT_WITH_FEATURES):
            raise ValueError(f"a topology document of format {fields['format']}; upgrade kvbus")
        if check != _check(fields):
            raise ValueError("the check fails")
        features = tuple(cast("list[str]", fields.get("features", [])))
        if unknown := [name for name in features if name not in FEATURES]:
            raise ValueError(f"the topology document needs unknown features ({', '.join(unknown)}); upgrade kvbus")
        members = cast("list[dict[str, object]]", fields["members"])
        moves = cast("list[tuple[int, int, int | None, int]]", fields["moves"])
        return Document(
            epoch=Epoch(int(cast("int", fields["epoch"]))),
            entries=tuple(
                Entry(
                    member=_member(each),
                    voter=str(each["voter"]),
                    is_leaving=bool(each.get("leaving", False)),
                    is_gone=bool(each.get("gone", False)),
                )
                for each in members
            ),
            founders=tuple(map(_member, cast("list[dict[str, object]]", fields["founders"]))),
            replicas=cast("int | dict[str, int]", fields["replicas"]),
            owners=_rows(fields["owners"]),
            goal=_rows(fields["goal"]),
            moves={
                partition: Move(NodeIndex(taker), None if giver is None else NodeIndex(giver), Epoch(epoch))
                for partition, taker, giver, epoch in moves
            },
            least=Epoch(int(cast("int", fields["least"]))),
            grown=Epoch(int(cast("int", fields["grown"]))),
            keyspaces=tuple(_keyspace(each) for each in cast("list[dict[str, object]]", fields.get("keyspaces", []))),
            raft_groups=cast("int | None", fields.get("raft_groups")),
            features=features,
        )
    except (KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"no topology document: {error!r}") from error


def _keyspace_fields(keyspace: Keyspace) -> dict[str, object]:
    return {name: getattr(keyspace, name) for name in KEYSPACE_SETTINGS} | gated_values(keyspace)


def _keyspace(fields: Mapping[str, object]) -> Keyspace:
    gated: dict[str, Any] = {name: value for name, value in fields.items() if name not in KEYSPACE_SETTINGS}
    if unknown := [
        f"{name} = {value!r}" for name, value in gated.items() if value not in gated_settings().get(name, ())
    ]:
        raise ValueError(f"keyspace {fields['name']} has unknown settings ({', '.join(unknown)}); upgrade kvbus")
    return Keyspace(
        name=str(fields["name"]),
        mode=str(fields["mode"]),
        r=cast("int | str", fields["r"]),
        w=cast("int | str", fields["w"]),
        availability=str(fields["availability"]),
        conflicts=str(fields["conflicts"]),
        **gated,
    )


def _member_fields(member: Member) -> dict[str, object]:
    fields = {name: getattr(member, name) for name in Member.__dataclass_fields__}
    if not member.witness:
        del fields["witness"]
    return fields


def _member(fields: Mapping[str, object]) -> Member:
    return Member(
        name=str(fields["name"]),
        dc=str(fields["dc"]),
        rack=str(fields["rack"]),
        weight=float(cast("float", fields["weight"])),
        client=str(fields["client"]),
        peer=str(fields["peer"]),
        gossip=str(fields["gossip"]),
        witness=bool(fields.get("witness", False)),
    )


def _rows(rows: object) -> Rows:
    return tuple(tuple(map(NodeIndex, row)) for row in cast("Iterable[Iterable[int]]", rows))


def _check(fields: Mapping[str, object]) -> str:
    return f"{crc32(json.dumps(fields, sort_keys=True).encode()):08x}"
