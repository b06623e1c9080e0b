"""The message about lost data that ``check``, ``status``, ``top``, the console and ``accept-loss`` share."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from kvbus.cli.status.survey import Survey
from kvbus.core.topology.loss_report import LossReport


class ClusterLosses(NamedTuple):
    """A cluster's losses, and the keyspaces that they concern.

    Attributes:
        members: The members that have lost their data.
        with_data_again: Those of ``members`` that now run on another volume with data.
        emptied: Those of ``report.emptied`` for which no volume is back.
        with_history: The keyspaces whose changes backups archive.
    """

    report: LossReport
    partitions: int
    raft_keyspaces: Sequence[str]
    other_keyspaces: Sequence[str]
    members: Sequence[str]
    with_data_again: Sequence[str]
    emptied: Sequence[int]
    with_history: Sequence[str]

    @classmethod
    def of(cls, survey: Survey) -> ClusterLosses:
        """Read the losses from the members' replies."""
        keyspaces, report = survey.facts.keyspaces, survey.losses
        raft = [name for name, each in keyspaces.items() if each.capabilities.uses_raft_groups]
        others = [name for name in keyspaces if name not in raft]
        members = report.all_members
        again = [name for name in members if name in survey.reports and survey.reports[name].has_data_again]
        owners = survey.topology["owners"]
        nodes = survey.topology["nodes"]

        def has_volume(partition: int) -> bool:
            # The partition may have moved since its loss, and any of the volumes may then have it.
            return again == members or any(nodes[owner]["name"] in again for owner in owners[partition])

        emptied = [each for each in report.emptied if not has_volume(each)]
        with_history = [name for name in raft if keyspaces[name].settings.get("history_ms")]
        return cls(report, len(owners), raft, others, members, again, emptied, with_history)

    @property
    def summary(self) -> str:
        """The words for the loss. It is certain only if no replica is left."""
        return "data is lost" if self.emptied or self.report.without_replica else "data may be lost"

    @property
    def has_remaining_replicas(self) -> bool:
        """Whether some of the lost keys have a replica, which may lack their latest writes."""
        return bool(self.report.surviving or self.report.incomplete or self._weakened)

    @property
    def _weakened(self) -> set[int]:
        return {*self.report.emptied, *self.report.weakened}.difference(self.emptied)

    @property
    def to_restore(self) -> dict[tuple[int, ...], list[str]]:
        """Maps the partitions of which no replica is left to their keyspaces. The modes can differ in them."""
        keyspaces: dict[tuple[int, ...], list[str]] = {}
        for name, partitions in self._by_keyspace(self.report.without_replica, self.emptied).items():
            keyspaces.setdefault(tuple(partitions), []).append(name)
        return keyspaces

    def text(self) -> str:
        """Say which data is lost, or return an empty string."""
        report = self.report
        kinds = (
            (report.without_replica, self.raft_keyspaces, "requests for them are refused"),
            (report.surviving, self.raft_keyspaces, "they are refused, because the remaining replica may lack writes"),
            (report.incomplete, self.raft_keyspaces, "they have continued from a minority, and may lack writes"),
            (self.emptied, self.other_keyspaces, "they can read as missing"),
            (self._weakened, self.other_keyspaces, "they are degraded, because their replicas may lack writes"),
        )
        shares = [f"{self._share(lost, keyspaces)} ({effect})" for lost, keyspaces, effect in kinds if lost]
        cause = f"{', '.join(self.members)} started without their data"
        return f"{self.summary}: {' and '.join(shares)}, because {cause}" if shares else ""

    def volumes_text(self) -> str:
        """Say which members have data again."""
        waiting = ", ".join(name for name in self.members if name not in self.with_data_again)
        if not self.with_data_again:
            return f"no volume is known to be back on {waiting}"
        return (
            f"these members have data again: {', '.join(self.with_data_again)} (the cluster cannot tell an original "
            f"volume from an older snapshot){f'; these do not: {waiting}' if waiting else ''}"
        )

    def as_map(self) -> dict[str, object]:
        report = self.report
        return {
            "partitions": self.partitions,
            "lost": self._by_keyspace(report.refused, report.emptied),
            "members": report.members,
            "members_with_data_again": self.with_data_again,
            "incomplete": self._by_keyspace(report.incomplete, report.weakened),
            "incomplete_members": report.incomplete_members,
        }

    def _by_keyspace(self, in_raft_groups: Sequence[int], in_others: Sequence[int]) -> dict[str, Sequence[int]]:
        kinds = (self.raft_keyspaces, in_raft_groups), (self.other_keyspaces, in_others)
        return {name: partitions for keyspaces, partitions in kinds if partitions for name in keyspaces}

    def _share(self, partitions: Collection[int], keyspaces: Sequence[str]) -> str:
        # Rounding must suggest neither that nothing is lost nor that everything is.
        percent = min(max(round(100 * len(partitions) / self.partitions), 1), 99)
        share = "all keys" if len(partitions) == self.partitions else f"about {percent}% of the keys"
        return f"{share} of {', '.join(keyspaces) or 'any keyspace that is added'}"
