"""Small backups that are written directly to a repository."""

from kvbus.backup.manifest import KeyspaceBackup, Manifest, StoredPage
from kvbus.core.backup.page import Page


def store(repository, taken_at_ms, *values, cluster="kv", sequence=0):
    objects = [StoredPage(*repository.write_page(Page([b"k"], [each], [0], [0]).encode()), 1) for each in values]
    entry = KeyspaceBackup(mode="ap", settings={"w": 2}, max_rev=0, is_degraded=False, objects=objects)
    manifest = Manifest(
        cluster=cluster, taken_at_ms=taken_at_ms, sequence=sequence, is_point_in_time=True, keyspaces={"default": entry}
    )
    repository.write_manifest(manifest)
    return manifest
