"""The messages about lost data that ``check``, ``status``, ``top``, the console and ``accept-loss`` share."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, cast

from kvbus.core.capabilities import keyspace_capabilities
from kvbus.core.topology.loss_report import LossReport


class ClusterLosses(NamedTuple):
    """A cluster's losses, and the keyspaces that they concern."""

    report: LossReport
    partitions: int
    raft_keyspaces: Sequence[str]
    other_keyspaces: Sequence[str]

    @classmethod
    def of(cls, hello: Mapping[str, object], topology: Mapping[str, object]) -> ClusterLosses:
        """Read the losses from a node's replies to ``hello`` and ``topology``."""
        keyspaces = list(cast("Mapping[str, object]", hello["keyspaces"]))
        raft = [name for name in keyspaces if keyspace_capabilities(hello, name).uses_raft_groups]
        others = [name for name in keyspaces if name not in raft]
        return cls(LossReport.from_reply(topology), len(cast("Sequence[object]", topology["owners"])), raft, others)

    @property
    def lost(self) -> dict[str, Sequence[int]]:
        """The lost partitions of each keyspace that has any."""
        kinds = (self.raft_keyspaces, self.report.refused), (self.other_keyspaces, self.report.emptied)
        return {name: partitions for keyspaces, partitions in kinds if partitions for name in keyspaces}

    @property
    def to_restore(self) -> list[str]:
        """The keyspaces that have lost all replicas of some keys."""
        kinds = (self.raft_keyspaces, self.report.without_replica), (self.other_keyspaces, self.report.emptied)
        return [name for keyspaces, partitions in kinds if partitions for name in keyspaces]

    @property
    def incomplete(self) -> dict[str, Sequence[int]]:
        """The partitions that may lack acknowledged writes, for each keyspace that has any."""
        kinds = (self.raft_keyspaces, self.report.incomplete), (self.other_keyspaces, self.report.weakened)
        return {name: partitions for keyspaces, partitions in kinds if partitions for name in keyspaces}

    def lost_text(self) -> str:
        """Say which data is lost, or return an empty string."""
        report = self.report
        kinds = (
            (report.without_replica, self.raft_keyspaces, "requests for them are refused"),
            (report.surviving, self.raft_keyspaces, "they are refused, because the remaining replica may lack writes"),
            (report.emptied, self.other_keyspaces, "they can read as missing"),
        )
        shares = [f"{self._share(lost, keyspaces)} ({effect})" for lost, keyspaces, effect in kinds if lost]
        cause = f"{', '.join(report.members)} started without their data"
        return f"{report.summary}: {' and '.join(shares)}, because {cause}" if shares else ""

    def incomplete_text(self) -> str:
        """Say which writes may be lost, or return an empty string."""
        report = self.report
        kinds = (report.incomplete, self.raft_keyspaces), (report.weakened, self.other_keyspaces)
        if not (shares := [self._share(partitions, keyspaces) for partitions, keyspaces in kinds if partitions]):
            return ""
        return (
            f"writes may be lost: {' and '.join(shares)} were rebuilt from a minority "
            f"of their replicas, because {', '.join(report.incomplete_members)} had lost their data"
        )

    def as_map(self) -> dict[str, object]:
        return {
            "partitions": self.partitions,
            "lost": self.lost,
            "members": self.report.members,
            "incomplete": self.incomplete,
            "incomplete_members": self.report.incomplete_members,
        }

    def _share(self, partitions: Sequence[int], keyspaces: Sequence[str]) -> str:
        # Rounding must suggest neither that nothing is lost nor that everything is.
        percent = min(max(round(100 * len(partitions) / self.partitions), 1), 99)
        share = "all keys" if len(partitions) == self.partitions else f"about {percent}% of the keys"
        return f"{share} of {', '.join(keyspaces) or 'any keyspace that is added'}"
