"""The comparison of a CP keyspace's current revisions with those in its own backup.

A restore in place can leave ``rev_base`` alone, because the Raft logs continue. That is not true of a cluster that has
gone back in time since the backup. Its logs would issue revisions again that clients may still hold.
"""

from collections.abc import Mapping, Sequence

from kvbus.backup.manifest import Manifest
from kvbus.backup.steps import Procedure
from kvbus.backup.survey import Survey, survey_members
from kvbus.backup.targets import Target, is_in_place
from kvbus.core.backup.page import Page
from kvbus.core.placement.ring import partition_shift
from kvbus.core.placement.tags import key_partition


class LiveRevisions:
    """Finds those of ``targets`` in which every partition has reached the revisions in the backup.

    ``log_ends`` has the last index of each partition's Raft log.
    """

    def __init__(self, targets: Sequence[Target], survey: Survey, log_ends: Mapping[int, int]) -> None:
        self._survey, self._log_ends = survey, log_ends
        longest = max(log_ends.values(), default=0)
        # An empty backup has no page, but its keyspace may have had a higher ``rev_base``.
        self._reached = {each.name for each in targets if self._rev_base(each.name) + longest >= each.backup.max_rev}
        for target in targets:
            archived: Mapping[int, int] = target.recovered.revisions if target.recovered else {}
            if any(self._rev_base(target.name) + log_ends.get(group, 0) < rev for group, rev in archived.items()):
                self._reached.discard(target.name)

    @classmethod
    def fetch(cls, targets: Sequence[Target], manifest: Manifest, survey: Survey) -> Procedure[LiveRevisions]:
        """Ask the members for their logs, if any CP keyspace is restored in place."""
        in_place = [each for each in targets if each.backup.mode == "cp" and is_in_place(each, manifest, survey)]
        if not in_place:
            return cls((), survey, {})
        logs = (yield from survey_members({"salvage": True})).salvage_candidates("cp")
        return cls(in_place, survey, {partition: ranks[0][0][-1] for partition, ranks in logs.items()})

    def compare(self, keyspace: str, page: Page) -> None:
        """Take note of a page of the backup. All its keys belong to one partition."""
        if keyspace in self._reached and page.keys:
            placement = self._survey.keyspaces[keyspace]["placement"]
            partition = key_partition(keyspace, placement, page.keys[0], partition_shift(self._survey.partitions))
            if self._rev_base(keyspace) + self._log_ends.get(partition, 0) < max(page.revisions):
                self._reached.remove(keyspace)

    def have_reached_backup(self, keyspace: str) -> bool:
        """Return whether ``keyspace`` is restored in place, and no page so far has had a revision that it lacks."""
        return keyspace in self._reached

    def _rev_base(self, keyspace: str) -> int:
        return int(self._survey.keyspaces[keyspace]["rev_base"])
