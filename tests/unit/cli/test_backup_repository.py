"""The files of backups: verification, listing, ``--keep``, ``--at``, and the checks of locations."""

import asyncio
import json
import os
import time
from contextlib import nullcontext
from dataclasses import replace
from hashlib import sha256
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from kvbus.backup.manifest import Manifest
from kvbus.backup.repository import CorruptBackup, Repository
from kvbus.backup.restore import Restore
from kvbus.backup.stores import DirectoryStore, open_store
from kvbus.backup.survey import Survey
from kvbus.cli.backup.create import apply_keep
from kvbus.cli.backup.restore import _restore, _Selection
from kvbus.cli.backup.restore_point import choose_backup
from kvbus.cli.main import app
from kvbus.core.backup.page import Page
from kvbus.errors import ConfigError
from tests.unit.cli.stored_backups import store

DAY_SECONDS = 86_400
S3 = {"AWS_ENDPOINT_URL": "http://127.0.0.1:9", "AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}


def backups(folder, *options):
    return CliRunner().invoke(app, ["backups", str(folder), *options])


def test_page_has_the_documented_bytes():
    page = Page([b"k"], [b"hi"], [5], [7])
    expected = "01000000 01000000 6b  01000000 02000000 6869  0500000000000000  0700000000000000"
    assert page.encode() == bytes.fromhex(expected)
    assert Page.decode(page.encode()) == page


def test_every_flipped_bit_in_a_manifest_is_detected(tmp_path):
    manifest = store(Repository(str(tmp_path)), 1, b"v")
    data = manifest.encode()
    assert Manifest.decode(data) == manifest
    for bit in range(len(data) * 8):
        with pytest.raises(ValueError, match="checksum"):
            Manifest.decode((int.from_bytes(data, "big") ^ 1 << bit).to_bytes(len(data), "big"))


def test_verify_names_corrupt_and_missing_objects(tmp_path):
    corrupt, missing = (
        tmp_path / "objects" / each.name for each in store(Repository(str(tmp_path)), 1, b"a", b"b").objects
    )
    assert "verified" in backups(tmp_path, "--verify").stdout
    corrupt.write_bytes(corrupt.read_bytes()[:-1] + bytes([corrupt.read_bytes()[-1] ^ 1]))
    missing.unlink()
    assert backups(tmp_path).exit_code == 0
    done = backups(tmp_path, "--verify", "-o", "json")
    assert done.exit_code == 1
    assert json.loads(done.stdout)["backups"][0]["problems"] == [
        f"objects/{corrupt.name} is corrupt: its checksum does not match",
        f"objects/{missing.name} is missing",
    ]


def test_oversized_object_is_corrupt(tmp_path, monkeypatch):
    repository = Repository(str(tmp_path))
    enlarged, compressed = store(repository, 1, b"v", bytes(2000)).objects
    os.truncate(tmp_path / "objects" / enlarged.name, enlarged.size_bytes + 1)
    with pytest.raises(CorruptBackup, match=f"{enlarged.name} is corrupt: it is larger"):
        repository.read_page(enlarged)
    monkeypatch.setattr("kvbus.backup.repository.MAX_PAGE_BYTES", 1000)
    with pytest.raises(CorruptBackup, match=f"{compressed.name} is not a page: its content exceeds 1,000 bytes"):
        repository.read_page(compressed)


def test_oversized_manifest_is_neither_read_nor_written(tmp_path, monkeypatch):
    repository = Repository(str(tmp_path))
    manifest = store(repository, 1, b"v")
    monkeypatch.setattr("kvbus.backup.repository.MAX_MANIFEST_BYTES", 100)
    assert "exceeds 100 bytes" in str(repository.catalog()[1][manifest.name])
    with pytest.raises(ConfigError, match="too many objects"):
        repository.write_manifest(manifest)


def test_deeply_nested_manifest_is_invalid():
    body = b"[" * 1_000_000
    with pytest.raises(ValueError, match="invalid"):
        Manifest.decode(b"%s\n%s\n" % (body, sha256(body).hexdigest().encode()))


def test_backup_without_a_manifest_is_not_listed(tmp_path):
    Repository(str(tmp_path)).write_page(Page().encode())
    done = backups(tmp_path)
    assert (done.exit_code, done.stdout) == (3, "")


def test_keep_spares_an_object_that_another_backup_writes_after_the_listing(tmp_path, monkeypatch):
    repository = Repository(str(tmp_path))
    old = store(repository, 1, b"old")
    (stored,) = old.objects
    path = tmp_path / "objects" / stored.name
    os.utime(path, (time.time() - 2 * DAY_SECONDS,) * 2)
    new, files = store(repository, 2, b"new"), DirectoryStore.files

    def list_and_write(self, folder):
        listed = list(files(self, folder))
        if folder == "objects":
            path.touch()
        return iter(listed)

    monkeypatch.setattr(DirectoryStore, "files", list_and_write)
    assert repository.prune(1, new, [old.name], list(new.keyspaces)).deleted == [old.name]
    repository.check_objects(old)
    path.unlink()
    monkeypatch.undo()
    with pytest.raises(CorruptBackup, match="run the command again"):
        repository.check_objects(old)


def test_new_backup_repairs_an_object_that_it_shares(tmp_path):
    repository = Repository(str(tmp_path))
    (stored,) = store(repository, 1, b"v").objects
    (tmp_path / "objects" / stored.name).write_bytes(b"damaged")
    store(repository, 2, b"v")
    assert repository.read_page(stored).values == [b"v"]


def age_objects(folder, seconds):
    for path in (folder / "objects").iterdir():
        os.utime(path, (time.time() - seconds,) * 2)


def test_keep_deletes_only_old_unreferenced_objects(tmp_path):
    repository = Repository(str(tmp_path))
    old, kept, new = (
        store(repository, 1, b"old", b"shared"),
        store(repository, 2, b"shared"),
        store(repository, 3, b"n"),
    )
    other = store(repository, 0, b"other", cluster="staging")
    (tmp_path / "objects" / "notes.txt").write_text("not ours")
    assert repository.prune(2, new, repository.names(), new.keyspaces).deleted == [old.name]
    assert len(os.listdir(tmp_path / "objects")) == 5
    age_objects(tmp_path, DAY_SECONDS + 5)
    assert repository.prune(2, new, repository.names(), new.keyspaces).deleted == []
    assert {*os.listdir(tmp_path / "objects")} == {"notes.txt", *(each.objects[0].name for each in (kept, new, other))}


def test_keep_deletes_nothing_if_a_kept_manifest_is_corrupt(tmp_path):
    repository = Repository(str(tmp_path))
    names = [store(repository, number, b"%d" % number).name for number in range(3)]
    (tmp_path / "manifests" / f"{names[1]}.manifest").write_bytes(b"{}")
    age_objects(tmp_path, 2 * DAY_SECONDS)
    with pytest.raises(CorruptBackup, match=names[1]):
        repository.prune(2, repository.read_manifest(names[2]), names, ["default"])
    assert (repository.names(), len(os.listdir(tmp_path / "objects"))) == (names, 3)
    assert backups(tmp_path).exit_code == 1


@pytest.fixture
def two_old_backups(tmp_path):
    """A repository, the names of its backups, and the newest backup. All objects are old enough to be deleted."""
    repository = Repository(str(tmp_path))
    *_, new = (store(repository, number, b"%d" % number) for number in range(3))
    age_objects(tmp_path, 2 * DAY_SECONDS)
    return repository, repository.names(), new


def test_keep_deletes_nothing_if_a_listed_manifest_is_not_returned(tmp_path, two_old_backups):
    repository, names, new = two_old_backups
    (path := tmp_path / "manifests" / f"{names[1]}.manifest").unlink()
    path.symlink_to("unmounted")
    with pytest.raises(CorruptBackup, match=f"deleted nothing, because manifests/{names[1]}.* is listed, but"):
        apply_keep(repository, 1, new, names[:2], new.keyspaces)
    assert (repository.names(), len(os.listdir(tmp_path / "objects"))) == (names, 3)
    assert (backups(tmp_path).exit_code, repository.next_sequence()) == (1, 3)


def test_keep_deletes_nothing_if_the_new_manifest_is_not_listed(tmp_path, two_old_backups):
    repository, names, new = two_old_backups
    (tmp_path / "manifests" / f"{new.name}.manifest").unlink()
    with pytest.raises(CorruptBackup, match="does not list"):
        repository.prune(1, new, names[:2], new.keyspaces)
    assert repository.names() == names[:2]


def test_objects_of_a_manifest_that_has_left_the_listing_stay_until_the_next_run(tmp_path, two_old_backups):
    repository, names, new = two_old_backups
    (tmp_path / "manifests" / f"{names[1]}.manifest").unlink()
    for earlier, objects in ((names, 3), (names[2:], 1)):
        repository.prune(1, new, earlier, new.keyspaces)
        assert len(os.listdir(tmp_path / "objects")) == objects


def test_sequence_needs_no_right_to_read_manifests(two_old_backups, monkeypatch):
    def refuse(*arguments):
        raise PermissionError

    monkeypatch.setattr(DirectoryStore, "read", refuse)
    assert two_old_backups[0].next_sequence() == 3


def keep_one_before_first_read(monkeypatch, folder, repository, names, new):
    read, pending = DirectoryStore.read, [new]

    def read_after_keep(self, from_folder, *arguments):
        if from_folder == folder and pending:
            repository.prune(1, pending.pop(), names, new.keyspaces)
        return read(self, from_folder, *arguments)

    monkeypatch.setattr(DirectoryStore, "read", read_after_keep)


@pytest.mark.parametrize("folder", ["manifests", "objects"])
def test_backups_that_are_deleted_during_a_verification_are_not_damaged(tmp_path, two_old_backups, monkeypatch, folder):
    keep_one_before_first_read(monkeypatch, folder, *two_old_backups)
    done = backups(tmp_path, "--verify", "-o", "json")
    assert (done.exit_code, len(json.loads(done.stdout)["backups"])) == (0, 1)


def test_keep_deletes_the_objects_of_a_reduced_backup_and_a_verification_sees_no_damage(
    tmp_path, two_old_backups, monkeypatch
):
    repository, names, new = two_old_backups
    first, second = map(repository.read_manifest, names[:2])
    new, keyspaces = replace(new, node_ids=("a",)), {**first.keyspaces, "gone": second.keyspaces["default"]}
    for each in (replace(first, keyspaces=keyspaces), second, new):
        repository.write_manifest(replace(each, node_ids=("a",)))
    keep_one_before_first_read(monkeypatch, "objects", repository, names, new)
    assert backups(tmp_path, "--verify").exit_code == 0
    assert sorted(os.listdir(tmp_path / "objects")) == sorted(each.name for each in (*second.objects, *new.objects))


@pytest.fixture
def restore(monkeypatch):
    """Return a function that restores without a cluster, and returns the backup's values."""

    async def survey(procedure):
        return Survey(partitions=1, replies={}, errors={}, node_ids=(), replicas=1)

    async def read_values(self, *arguments):
        return [value for each in self.manifest.objects for value in self.source.read_page(each).values]

    driver, connection = (
        SimpleNamespace(run=survey),
        SimpleNamespace(hello={"cluster": "kv", "limits": {"value_bytes": 1}}),
    )
    monkeypatch.setattr("kvbus.cli.backup.restore.open_driver", lambda *arguments: nullcontext(driver))
    monkeypatch.setattr(Restore, "run", read_values)

    def restore(repository, at=None):
        name = choose_backup(repository.names(), at, "here")
        everything = _Selection((), None, [b""], overwrite=False, if_absent=False, exact=False, is_confirmed=False)
        return asyncio.run(_restore(connection, repository, name, everything, at, None))[1]

    return restore


@pytest.mark.parametrize("folder", ["manifests", "objects"])
def test_restore_says_that_its_backup_was_deleted(two_old_backups, restore, monkeypatch, folder):
    repository, names, _ = two_old_backups
    keep_one_before_first_read(monkeypatch, folder, *two_old_backups)
    with pytest.raises(CorruptBackup, match=f"backup {names[0]} was deleted during the restore"):
        restore(repository, at=names[0])


def test_last_backup_is_restored_and_listed_last_although_its_clock_was_slow(tmp_path, restore):
    repository = Repository(str(tmp_path))
    names = [store(repository, at, b"%d" % at, sequence=repository.next_sequence()).name for at in (30, 20, 10)]
    assert restore(repository) == [b"10"]
    assert [each["name"] for each in json.loads(backups(tmp_path, "-o", "json").stdout)["backups"]] == names


NAMES = ["20261224T020000.300Z", "20261225T020000.300Z", "20261225T020000.900Z", "20261225T140000.000Z"]


@pytest.mark.parametrize(
    ("at", "index"),
    [(None, 3), ("2026-12-25", 3), ("2026-12-25T02:00", 2), ("2026-12-25T02:59+01:00", 0), (NAMES[1], 1)],
)
def test_at_selects_the_newest_backup_up_to_the_end_of_its_period(at, index):
    assert choose_backup(NAMES, at, "here") == NAMES[index]


@pytest.mark.parametrize(
    ("at", "message"), [("2026-12-23", "oldest"), ("today", "not a time"), ("2026-13-01", "not a")]
)
def test_unusable_at_is_explained(at, message):
    with pytest.raises(ConfigError, match=message):
        choose_backup(NAMES, at, "here")


@pytest.mark.parametrize("missing", S3)
def test_s3_needs_an_explicit_endpoint_and_credentials(missing):
    with pytest.raises(ConfigError, match=f"set {missing}$"):
        open_store("s3://bucket/kv", {name: value for name, value in S3.items() if name != missing})


@pytest.mark.parametrize("location", ["", "gs://bucket", "s3://"])
def test_invalid_location_is_explained(location):
    with pytest.raises(ConfigError, match="s3://BUCKET/PREFIX"):
        open_store(location, S3)
