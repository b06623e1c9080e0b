"""A simulated location for backups, to which ``--keep`` is applied, and the checker for its retention.

The checker has one rule: a key that was in a complete backup stays restorable until a newer complete backup of the same
cluster replaces it. It relies on the facts that the simulation knows, and not on the manifests.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple, cast

from kvbus.backup.catalog import Catalog
from kvbus.backup.manifest import KeyspaceBackup, Manifest
from kvbus.backup.procedure import Backup, BackupOptions
from kvbus.backup.steps import Procedure
from kvbus.errors import ClientError
from kvbus.torture.swarm.backup_driver import SimulatedDriver

_CLUSTER_NAME = "sim"
"""The name of every simulated cluster, so that the name does not distinguish a replacement from the original."""


class BackupFacts(NamedTuple):
    """The truth about a backup.

    Attributes:
        cluster: A label that differs between simulated clusters.
        order: A number that is higher for a backup that began later. Backups that began at the same time share it.
        replaces_up_to: The highest ``order`` when this backup reached the cluster. This backup read its data later, so
            it has every write that those backups promise, even if it began before them.
        is_complete: False if the backup is degraded, or if it was taken during an unfinished restore.
    """

    cluster: str
    order: int
    replaces_up_to: int
    is_complete: bool
    keyspaces: frozenset[str]


def retention_violation(deleted: Sequence[BackupFacts], remaining: Sequence[BackupFacts]) -> str:
    """Describe a complete backup that was deleted without a replacement. Return an empty string if there is none."""
    for old in deleted:
        complete = [new for new in remaining if new.is_complete and new.cluster == old.cluster]
        later = [new for new in complete if new.replaces_up_to >= old.order]
        if old.is_complete and old.keyspaces.difference(*(new.keyspaces for new in later)):
            return f"--keep deleted backup {old.order} of the {old.cluster} cluster, which no later backup replaces"
    return ""


class Location:
    """The backups of all simulated clusters of one run.

    Attributes:
        manifests: The backups that have not been deleted, by name.
        violation: The first violation of the rule, or an empty string.
    """

    def __init__(self) -> None:
        self.manifests: dict[str, Manifest] = {}
        self.violation = ""
        self._facts: dict[str, BackupFacts] = {}
        self._orders: dict[tuple[str, float], int] = {}

    def back_up(
        self,
        driver: SimulatedDriver,
        options: BackupOptions,
        callback: Callable[[Manifest | ClientError], object],
        *,
        keep: int,
        cluster: str = "original",
        is_restoring: bool = False,
    ) -> None:
        """Start the equivalent of ``kvbus backup --keep``. ``callback`` receives the manifest or the error."""
        options = replace(options, sequence=Catalog(self.manifests.values()).next_sequence)
        backup, earlier = Backup(options, lambda done, total: None), list(self.manifests)
        order = replaces_up_to = self._orders.setdefault((cluster, driver.now), len(self._orders))
        procedure = backup.run()

        def observed() -> Procedure[dict[str, KeyspaceBackup]]:
            nonlocal replaces_up_to
            result = None
            while True:
                if not backup.has_reached_cluster:
                    replaces_up_to = len(self._orders) - 1
                try:
                    result = yield procedure.send(result)
                except StopIteration as end:
                    return cast("dict[str, KeyspaceBackup]", end.value)

        def finished(result: dict[str, KeyspaceBackup] | ClientError) -> None:
            if isinstance(result, ClientError):
                callback(result)
                return
            manifest = backup.manifest(result, _CLUSTER_NAME, local_ms=0)
            while manifest.name in self.manifests:
                manifest = replace(manifest, taken_at_ms=manifest.taken_at_ms - 1)
            self.manifests[manifest.name] = manifest
            is_complete = not (manifest.degraded or is_restoring)
            self._facts[manifest.name] = BackupFacts(cluster, order, replaces_up_to, is_complete, frozenset(result))
            catalog = Catalog(self.manifests.values())
            self._keep_only(catalog.remaining(manifest, keep, earlier, backup.existing_keyspaces()))
            callback(manifest)

        driver.run(observed(), finished)

    def _keep_only(self, remaining: Sequence[Manifest]) -> None:
        """Delete the other backups. The keyspaces that a reduced backup has lost count as a deleted backup."""
        kept, deleted = {each.name: each for each in remaining}, list[BackupFacts]()
        for name, facts in [*self._facts.items()]:
            if name in kept:
                self.manifests[name], keyspaces = kept[name], frozenset(kept[name].keyspaces)
                self._facts[name] = facts._replace(keyspaces=keyspaces)
                deleted.append(facts._replace(keyspaces=facts.keyspaces - keyspaces))
            else:
                del self.manifests[name], self._facts[name]
                deleted.append(facts)
        self.violation = self.violation or retention_violation(deleted, list(self._facts.values()))
