"""A cluster on this machine: the folder that holds its nodes, and ``cluster.json``, which lists them.

``D/n1/config.toml``, ``D/n1/data`` and ``D/n1/log`` belong to the node n1. The folder can be moved and copied: where it
is says which files are its nodes', not the paths in ``cluster.json``, which are for other programs to read.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, fields, replace
from fcntl import LOCK_EX, flock
from pathlib import Path
from stat import S_ISDIR
from time import monotonic, sleep
from typing import cast

from kvbus.client.api.member_id import MemberId
from kvbus.errors import ConfigError
from kvbus.local.process import is_ending, is_node, is_stopped, send_signal
from kvbus.security.key_files import FIRST_CLIENT, read_table
from kvbus.system.shell_quoting import shell_word

HOST = "127.0.0.1"
PORTS_A_NODE = 10
STOP_SECONDS = 10.0
_POLL_SECONDS = 0.05
PORT_NAMES = ("client", "peer", "gossip", "http")


@dataclass(frozen=True, kw_only=True, slots=True)
class LocalNode:
    """One node's entry in ``cluster.json``. ``pid`` is None while it is stopped on purpose."""

    name: str
    client: str
    peer: str
    gossip: str
    http: str
    pid: int | None
    config: str
    data_dir: str

    @property
    def folder(self) -> Path:
        """The node's own folder."""
        return Path(self.config).parent

    @property
    def log(self) -> Path:
        """The file that takes what the node says."""
        return self.folder / "log"

    def member_id(self) -> MemberId:
        """Return who answers where this node runs, as its data directory says, or without that just its name."""
        try:
            identity = json.loads((Path(self.data_dir) / "node.json").read_bytes())
            return MemberId.from_fields(identity["cluster"], identity["name"], identity["node_id"])
        except (OSError, ValueError, KeyError, TypeError, RecursionError):
            return MemberId(name=self.name)

    def is_running(self) -> bool:
        """Say whether the node's process is alive."""
        return is_node(self.pid, self.config)

    def is_paused(self) -> bool:
        """Say whether the node's process was stopped in its tracks."""
        return self.pid is not None and self.is_running() and is_stopped(self.pid)

    def pause(self) -> None:
        """Stop the node in its tracks, and wait until it stands still."""
        self._signal(signal.SIGSTOP)
        give_up = monotonic() + STOP_SECONDS
        while self.is_running() and not self.is_paused() and monotonic() < give_up:
            sleep(_POLL_SECONDS)

    def resume(self) -> None:
        """Let a paused node go on."""
        self._signal(signal.SIGCONT)

    def request_stop(self) -> None:
        """Ask the node to finish what it has begun and to end; a paused one must go on for that."""
        self._signal(signal.SIGTERM)
        self._signal(signal.SIGCONT)

    def stop(self) -> bool:
        """Let the node drain, end it after ten seconds if it has not; say whether it ended by itself."""
        self.request_stop()
        if self.wait_for_end():
            return True
        self.kill()
        return False

    def kill(self) -> None:
        """End the node at once, as a crash would, and wait until it is gone."""
        self._signal(signal.SIGKILL)
        self.wait_for_end()

    def wait_for_end(self) -> bool:
        """Wait until the node has ended and let go of its ports, at most ten seconds; say whether it has."""
        give_up = monotonic() + STOP_SECONDS
        while self.is_running() or (self.pid is not None and is_ending(self.pid)):
            if monotonic() >= give_up:
                return False
            sleep(_POLL_SECONDS)
        return True

    def _signal(self, number: signal.Signals) -> None:
        """Signal the process only if it is this node: its number may have been given to another one."""
        if self.pid is not None and self.is_running():
            send_signal(self.pid, number)


def planned_node(folder: Path, number: int, base_port: int, host: str = HOST) -> LocalNode:
    """Return the ``number``-th node (from 0) of a cluster in ``folder``; it has four ports of ten at ``host``.

    Raises:
        ConfigError: there are no such ports.
    """
    first = base_port + PORTS_A_NODE * number
    if first + len(PORT_NAMES) > 65_536:
        raise ConfigError(f"--base-port {base_port} leaves no ports for {number + 1} nodes; choose a lower one")
    name = f"n{number + 1}"
    config, data_dir = _files(folder, name)
    return LocalNode(
        name=name,
        client=f"tcp://{host}:{first}",
        peer=f"tcp://{host}:{first + 1}",
        gossip=f"tcp://{host}:{first + 2}",
        http=f"{host}:{first + 3}",
        pid=None,
        config=config,
        data_dir=data_dir,
    )


def _files(folder: Path, name: str) -> tuple[str, str]:
    """Return the paths of a node's configuration and data directory."""
    place = folder.absolute() / name
    return str(place / "config.toml"), str(place / "data")


def _is_taken(folder: Path) -> bool:
    """Say whether something else has the folder's name; another command may make or remove the folder meanwhile."""
    try:
        return not S_ISDIR(folder.stat().st_mode)
    except OSError:
        return folder.is_symlink()


class ClusterFolder:
    """``cluster.json`` in one folder, which need not be there yet.

    Raises:
        ConfigError: the folder's name is a file's.
    """

    def __init__(self, folder: Path) -> None:
        if _is_taken(folder):
            raise ConfigError(f"{folder} is no folder; choose another --dir")
        self.folder = folder
        self.path = folder / "cluster.json"

    def exists(self) -> bool:
        """Say whether a cluster was made here."""
        return self.path.exists()

    def client_key(self, environ: Mapping[str, str]) -> str | None:
        """Return the key file of the cluster's first client; an empty path where it has no keys.

        None: it has keys, and that file is kept elsewhere. ``environ`` wins over the nodes' files, as for them.

        Raises:
            ConfigError: there is no cluster, or a configuration cannot be read.
        """
        for node in self.nodes():
            if Path(node.config).exists():
                security = read_table(Path(node.config)).get("security")
                had = cast("Mapping[str, object]", security).get("keys") if isinstance(security, Mapping) else None
                keys = environ.get("KVBUS_SECURITY__KEYS", had)
                path = node.folder / str(keys) / f"{FIRST_CLIENT}.key"
                return "" if not keys else str(path) if path.exists() else None
        return ""

    def nodes(self) -> list[LocalNode]:
        """Read the nodes.

        Raises:
            ConfigError: there is no cluster, or the file is damaged.
        """
        try:
            return [self._here(node) for node in self.listed()]
        except FileNotFoundError:
            make = f"kvbus cluster up --dir {shell_word(self.folder)}"
            raise ConfigError(f"{self.folder} holds no cluster; make one: {make}") from None
        except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
            raise ConfigError(f"{self.path} cannot be read ({error}); restore it, or choose another --dir") from error

    def member_ids(self) -> dict[str, MemberId]:
        """Return who must answer at the nodes' client addresses; raise as ``nodes``."""
        return {node.client: node.member_id() for node in self.nodes()}

    def listed(self) -> list[LocalNode]:
        """Read the nodes as the file lists them, also where the folder has been moved or copied since."""
        found = cast("Mapping[str, list[dict[str, object]]]", json.loads(self.path.read_bytes()))["nodes"]
        if not found:
            raise ValueError("it lists no nodes")
        return [_node(entry) for entry in found]

    def _here(self, node: LocalNode) -> LocalNode:
        """Return a node that the file lists as one of this folder, which may have been moved or copied since."""
        config, data_dir = _files(self.folder, node.name)
        listed = Path(node.config)
        if node.config == config or (listed.exists() and Path(config).exists() and listed.samefile(config)):
            return node
        if node.is_running() and not listed.exists():
            # Its folder was moved under it; it goes on, and is known by the path that it was started with.
            return node
        return replace(node, config=config, data_dir=data_dir, pid=None)

    def node(self, name: str) -> LocalNode:
        """Read one node.

        Raises:
            ConfigError: there is none of this name, or no cluster.
        """
        nodes = self.nodes()
        found = next((node for node in nodes if node.name == name), None)
        if found is None:
            raise ConfigError(f"{self.folder} has no node {name!r}; it has {', '.join(node.name for node in nodes)}")
        return found

    @contextmanager
    def changing(self) -> Generator[None]:
        """Keep other commands from changing the cluster until the block ends; a folder made for it goes if it is empty.

        Where a file system has no locks they are not kept from it.
        """
        held, is_new = self._hold()
        try:
            yield
        finally:
            if is_new:
                with suppress(OSError):
                    self.folder.rmdir()
            os.close(held)

    def _hold(self) -> tuple[int, bool]:
        """Lock the folder; return its descriptor, and whether it is new. Who had it before may have removed it."""
        while True:
            self.folder.parent.mkdir(parents=True, exist_ok=True)
            try:
                self.folder.mkdir()
                is_new = True
            except FileExistsError:
                is_new = False
            try:
                held = os.open(self.folder, os.O_RDONLY | os.O_DIRECTORY)
            except FileNotFoundError:
                continue
            with suppress(OSError):
                flock(held, LOCK_EX)
            with suppress(FileNotFoundError):
                if os.path.samestat(os.fstat(held), self.folder.stat()):
                    return held, is_new
            # Others may wait for the lock of the folder that is gone.
            os.close(held)

    def write(self, nodes: Sequence[LocalNode]) -> None:
        """Replace the file in one step.

        Raises:
            OSError: there is no room for it, or it may not be written; the file is as it was.
        """
        text = json.dumps({"nodes": [asdict(node) for node in nodes]}, indent=2) + "\n"
        fresh = self.path.with_suffix(".json.new")
        try:
            fresh.write_text(text, encoding="utf-8")
            os.replace(fresh, self.path)
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(self.path)) from error

    def set_pid(self, name: str, pid: int) -> None:
        """Note that the node ``name`` runs as ``pid``; the caller is :meth:`changing` the cluster."""
        self.write([replace(node, pid=pid) if node.name == name else node for node in self.nodes()])

    def note_stopped(self, *names: str) -> None:
        """Note that nodes are stopped on purpose, unless they run again; on a full disk they just have ended."""
        with self.changing():
            nodes = self.nodes()
            stopped = [node for node in nodes if node.name in names and node.pid is not None and not node.is_running()]
            if stopped:
                with suppress(OSError):
                    self.write([replace(node, pid=None) if node in stopped else node for node in nodes])


def _node(entry: Mapping[str, object]) -> LocalNode:
    pid = entry["pid"]
    texts = {each.name: str(entry[each.name]) for each in fields(LocalNode) if each.name != "pid"}
    for purpose in PORT_NAMES:
        if not texts[purpose].rpartition(":")[2].isdecimal():
            raise ValueError(f"{purpose} {texts[purpose]!r} has no port")
    return LocalNode(pid=pid if isinstance(pid, int) else None, **texts)
