"""The verification of a stopped node's data directory: its metadata files and the files of its engine."""

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace

from kvbus.core.backup.advice import RECOVERY_ADVICE
from kvbus.errors import ConfigError, CorruptionError
from kvbus.identity.node_file import IDENTITY_NAME, NodeIdentity, read_identity
from kvbus.node.topology_file import TOPOLOGY_NAME, read_paxos_state
from kvbus.ports.disk import Folder
from kvbus.ports.engine_tools import Damage, EngineTools, FileReport


class LostRecords(Damage):
    """The log ends before an LSN that the node has recorded. The node starts, and is rebuilt."""


def verify_directory(folder: Folder, tools: EngineTools) -> Iterator[FileReport]:
    """Yield a report for each file. An intact metadata file has the state ``other``, as it has for the engine.

    Raises:
        ConfigError: The current user has no permission to read a file.
    """
    names, (identity, problems) = folder.list(), _read_metadata(folder)
    for report in tools.verify(folder):
        if report.name not in problems:
            yield _with_lost_records(report, identity)
        if report.state in ("ok", "damaged") and IDENTITY_NAME not in names:
            problems[IDENTITY_NAME] = "the file is missing, although the directory has data"
    for name, problem in problems.items():
        size_bytes = 0
        if name in names:
            with closing(folder.open(name)) as file:
                size_bytes = file.size
        damage = [Damage(None, problem)]
        yield FileReport(name=name, kind="metadata", state="damaged", size_bytes=size_bytes, holds="", damage=damage)


def can_start(reports: Sequence[FileReport]) -> bool:
    """Return whether a node starts with these files. It tolerates only corrupt bytes in tables and a shortened log."""
    return all(
        (report.kind == "table" and each.offset is not None) or isinstance(each, LostRecords)
        for report in reports
        for each in report.damage
    )


def _with_lost_records(report: FileReport, identity: NodeIdentity | None) -> FileReport:
    if identity is None or report.last_lsn is None or not (loss := identity.find_loss(report.last_lsn)):
        return report
    return replace(report, state="damaged", damage=[*report.damage, LostRecords(None, loss)])


def _read_metadata(folder: Folder) -> tuple[NodeIdentity | None, dict[str, str]]:
    """Return the node's identity, and the problem of the first metadata file that cannot be read."""
    name = IDENTITY_NAME
    try:
        identity = read_identity(folder, ".")
        name = TOPOLOGY_NAME
        read_paxos_state(folder, ".", must_exist=identity is not None and identity.is_topology_saved)
    except CorruptionError as error:
        return None, {name: error.message.removesuffix(f". {RECOVERY_ADVICE}")}
    except PermissionError as error:
        raise ConfigError(f"{name} may not be read; run this command as the node's user") from error
    return identity, {}
