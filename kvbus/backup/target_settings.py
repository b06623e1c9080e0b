"""The settings that a restore gives to its keyspaces.

A keyspace that was missing or empty gets each setting of the backup for which it has only the default. Every new
cluster has the keyspace ``default``, which would otherwise lose its strict quorum, quota and history in a recovery.
It also gets the backup's indexes. Any other keyspace keeps its settings and its indexes.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace

from kvbus.backup.manifest import Manifest
from kvbus.backup.survey import Survey
from kvbus.backup.targets import Target, creation_fields
from kvbus.core.history import HISTORY_MS, TOO_MANY_PARTITIONS, find_history_conflict
from kvbus.core.indexes.setting import INDEXES, MAX_INDEXES, find_index_conflict
from kvbus.core.keyspace import ALL_PARTITIONS, Keyspace
from kvbus.core.keyspace_settings import LIMIT_SETTINGS, higher_limits, non_default_settings, option_words
from kvbus.core.quorum import DEFAULT_QUORUM, is_same_quorum
from kvbus.core.topology.replication_factor import NO_DEFAULT_QUORUMS, QUORUM_OPTIONS
from kvbus.errors import BadRequest

_QUORUMS = ("r", "w")


def quorums_overlap(settings: Mapping[str, object], replicas: int) -> bool:
    """Return whether a keyspace with these settings has R + W > N. A keyspace without quorum settings does."""
    sizes: dict[object, int] = {"one": 1, "local_one": 1, "all": replicas}
    quorums = (settings.get("r", "all"), settings.get("w", "all"))
    return sum(each if isinstance(each, int) else sizes.get(each, replicas // 2 + 1) for each in quorums) > replicas


def with_overlapping_quorums(target: Target, replicas_before: int | None, replicas: int) -> Target:
    """Return ``target`` with majority quorums if it had R + W > N and would lose that with ``replicas`` replicas."""
    settings = target.backup.settings
    if replicas_before is None or not quorums_overlap(settings, replicas_before) or quorums_overlap(settings, replicas):
        return target
    return target._replace(backup=replace(target.backup, settings={**settings, "r": "quorum", "w": "quorum"}))


def with_settings(target: Target, manifest: Manifest, survey: Survey, warn: Callable[[str], object]) -> Target:
    """Return ``target`` with the settings that it gets in this cluster, and report how they differ from the backup's.

    Raises:
        BadRequest: The operator has to choose the quorums of a missing keyspace, or to give up its history.
    """
    name = target.name
    target = with_overlapping_quorums(target, manifest.replicas, survey.replicas)
    if target.backup.history_ms and survey.partitions == ALL_PARTITIONS:
        if name not in survey.keyspaces:
            command = f"kvbus keyspace add {name} {' '.join(option_words(creation_fields(target.backup)))}"
            raise BadRequest(f"{TOO_MANY_PARTITIONS}; nothing was restored; to do without one, first run: {command}")
        warn(f"keyspace {name} gets no history, because {TOO_MANY_PARTITIONS}")
        target = target._replace(backup=replace(target.backup, history_ms=0))
    if name not in survey.keyspaces:
        if _lacks_quorums(target, manifest, survey):
            fields = {key: value for key, value in creation_fields(target.backup).items() if key not in _QUORUMS}
            command = f"kvbus keyspace add {name} {' '.join(option_words(fields))} {QUORUM_OPTIONS}"
            raise BadRequest(f"{NO_DEFAULT_QUORUMS}; nothing was restored; first run: {command}")
    elif target.needs_setup and (new_settings := _missing_settings(target, manifest, survey)):
        warn(f"keyspace {name} gets the settings in the backup: {' '.join(option_words(new_settings))}")
        target = target._replace(new_settings=new_settings)
    _report_differences(target, manifest, survey, warn)
    if target.needs_setup and target.backup.indexes and (conflict := _index_conflict(target, survey)):
        warn(f"keyspace {name} does not get the indexes in the backup: {conflict}")
        target = target._replace(backup=replace(target.backup, indexes=()))
    return target


def _index_conflict(target: Target, survey: Survey) -> str | None:
    """Describe why a keyspace cannot get the indexes in the backup, or return None."""
    existing = survey.keyspaces.get(target.name, {})
    if len({*existing.get(INDEXES, ()), *target.backup.indexes}) > MAX_INDEXES:
        return f"together with its own, it would have more than {MAX_INDEXES}"
    return find_index_conflict(
        target.backup.mode,
        is_typed=bool(existing.get("typed")),
        quota_bytes=existing.get("quota_bytes", 0),
        partitions=survey.partitions,
    )


def _missing_settings(target: Target, manifest: Manifest, survey: Survey) -> dict[str, object]:
    """Return the backup's settings for which the existing keyspace has only the default, and that it can have."""
    backup, existing = target.backup, survey.keyspaces[target.name]
    current, defaults = existing["settings"], Keyspace(name=target.name)
    settings = {
        key: value
        for key, value in _differing_settings(target, current, manifest, survey).items()
        if key in _QUORUMS or current[key] == getattr(defaults, key)
    }
    # R and W were chosen as a pair. One of each pair might not overlap.
    if survey.needs_quorums or any(current.get(key) != DEFAULT_QUORUM for key in _QUORUMS):
        settings = {key: value for key, value in settings.items() if key not in _QUORUMS}
    limits = non_default_settings(backup)
    settings |= {key: limits[key] for key in LIMIT_SETTINGS if key in limits and not existing.get(key)}
    is_typed = bool(existing.get("typed"))
    if is_typed:
        settings.pop("conflicts", None)
    if existing.get(HISTORY_MS) or existing.get(INDEXES):
        settings.pop("quota_bytes", None)
    if find_history_conflict(backup.mode, is_typed=is_typed, quota_bytes=existing.get("quota_bytes", 0)):
        settings.pop(HISTORY_MS, None)
    return settings


def _lacks_quorums(target: Target, manifest: Manifest, survey: Survey) -> bool:
    """Return whether a majority of another layout would now make requests wait for remote data centres."""
    quorums = [target.backup.settings.get(key) for key in _QUORUMS]
    return survey.needs_quorums and manifest.replicas != survey.replicas and DEFAULT_QUORUM in quorums


def _differing_settings(
    target: Target, current: Mapping[str, object], manifest: Manifest, survey: Survey
) -> dict[str, object]:
    """Return the mode's settings in the backup that differ from ``current``, except for quorums of another layout."""
    wanted, replicas = target.backup.settings, survey.replicas
    is_original = wanted == manifest.keyspaces[target.source].settings
    is_portable = is_original and (manifest.replicas is not None or quorums_overlap(wanted, replicas))
    skipped = () if is_portable and not _lacks_quorums(target, manifest, survey) else _QUORUMS
    return {
        key: value
        for key, value in wanted.items()
        if key not in skipped and not is_same_quorum(current.get(key), value, replicas)
    }


def _report_differences(target: Target, manifest: Manifest, survey: Survey, warn: Callable[[str], object]) -> None:
    """Report settings that will differ from those in the backup, and quorums that may have become too small."""
    name, wanted, replicas = target.name, target.backup.settings, survey.replicas
    existing = survey.keyspaces.get(name)
    settings = wanted if existing is None else {**existing["settings"], **target.new_settings}
    needs_overlap = manifest.replicas is None or quorums_overlap(wanted, replicas)
    if needs_overlap and not quorums_overlap(settings, replicas):
        warn(
            f"keyspace {name} has r = {settings['r']} and w = {settings['w']}, so with {replicas} replicas a read "
            f"can miss an acknowledged write; to prevent that, run: kvbus keyspace set {name} --r quorum --w quorum"
        )
    if existing is not None:
        limits = higher_limits(target.backup, {**existing, **target.new_settings})
        if options := option_words(_differing_settings(target, settings, manifest, survey) | limits):
            command = f"kvbus keyspace set {name} {' '.join(options)}"
            warn(f"keyspace {name} keeps its settings; to use those of the backup, run: {command}")
    elif wanted != (original := manifest.keyspaces[target.source].settings):
        warn(
            f"keyspace {name} gets r = quorum and w = quorum, because with r = {original['r']}, "
            f"w = {original['w']} and {replicas} replicas a read could miss an acknowledged write"
        )
