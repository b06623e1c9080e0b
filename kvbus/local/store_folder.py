"""The directory of a ``LocalStore``: its creation, its users, and the start of its node.

The directory is that of a local cluster with one node. :mod:`kvbus.local.store_keeper` describes its locks.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from fcntl import LOCK_EX, LOCK_SH, flock
from pathlib import Path
from time import monotonic, sleep
from typing import cast

from kvbus.errors import ConfigError
from kvbus.local.folder import STOP_SECONDS, ClusterFolder, LocalNode, planned_node
from kvbus.local.launch import READY_SECONDS, StartError, is_serving, readiness
from kvbus.local.ports import PortBlock
from kvbus.local.process import last_line
from kvbus.local.store_keeper import USERS_FILE, is_held, start_keeper
from kvbus.security.key_files import read_table
from kvbus.system.folders import make_folder, sync_file, sync_folder
from kvbus.system.shell_quoting import shell_word

_POLL_SECONDS = 0.01
_PRIVATE_MODE = 0o700


class StoreFolder:
    """One process's use of a store's directory.

    Args:
        path: The absolute path of the directory, which need not exist.
        new_keyspaces: The sections of the configuration file if the store is created.

    Attributes:
        nodes: The nodes of the cluster, of which at least one is running.
        key: The path of the admin's credentials, or an empty string if the cluster has none.

    Raises:
        ConfigError: The directory cannot hold the store.
        StartError: The node has not become ready.
    """

    def __init__(self, path: Path, new_keyspaces: Mapping[str, Mapping[str, object]]) -> None:
        self._path, self._cluster = path, ClusterFolder(path)
        self._keeper: subprocess.Popen[bytes] | None = None
        self._descriptors: list[int] = []
        self.nodes: list[LocalNode] = []
        try:
            make_folder(path)
            with self._cluster.locked() as folder_lock:
                # Unlike a command, a store cannot work on a file system without locks.
                flock(folder_lock, LOCK_EX)
                self._check_contents()
                self._folder = self._open(".", os.O_RDONLY, folder_lock)
                flock(self._open(USERS_FILE, os.O_RDONLY | os.O_CREAT, folder_lock), LOCK_SH)
                if not self._is_serving():
                    self._start(folder_lock, new_keyspaces)
                self.nodes, key = self._cluster.nodes(), self._cluster.client_key(os.environ)
                self.key = os.path.normpath(key) if key else ""
        except BaseException as error:
            self._close_descriptors()
            if isinstance(error, OSError):
                raise ConfigError(f"{path} cannot hold a store ({error}); correct that, or choose another") from error
            raise

    def close(self) -> None:
        """Stop using the store. If no other process uses it, wait until the keeper has stopped the node."""
        if not self._descriptors:
            return
        os.close(self._descriptors.pop())
        try:
            deadline = monotonic() + 2 * STOP_SECONDS
            while self._is_about_to_stop() and monotonic() < deadline:
                sleep(_POLL_SECONDS)
        finally:
            self._close_descriptors()
        if self._keeper is not None:
            self._keeper.poll()

    def _open(self, name: str, flags: int, folder: int) -> int:
        self._descriptors.append(os.open(name, flags, 0o600, dir_fd=folder))
        return self._descriptors[-1]

    def _close_descriptors(self) -> None:
        while self._descriptors:
            os.close(self._descriptors.pop())

    def _is_about_to_stop(self) -> bool:
        """Return whether the store has no user, but still has a keeper."""
        # A forked child shares the locks of an inherited descriptor, so the lock needs a new one.
        folder_lock = os.open(".", os.O_RDONLY, dir_fd=self._folder)
        try:
            flock(folder_lock, LOCK_EX)
            return is_held(self.nodes[0].name, folder_lock) and not is_held(USERS_FILE, folder_lock)
        finally:
            os.close(folder_lock)

    def _check_contents(self) -> None:
        """Refuse a directory that belongs to something else. The users' file is the first one that a store creates."""
        if self._cluster.exists():
            self._cluster.nodes()
        elif (names := sorted({*os.listdir(self._path)} - {"lost+found"})) and USERS_FILE not in names:
            raise ConfigError(f"{self._path} is not a store, and it contains {names[0]!r}; choose an empty directory")

    def _is_serving(self) -> bool:
        """Return whether a node is running. Wait for one that is starting or stopping."""
        running = [node for node in self._cluster.nodes() if node.is_running()] if self._cluster.exists() else []
        if running and not Path(running[0].config).exists():
            raise ConfigError(f"{self._path} was moved while its node was running; close the store, then try again")
        return bool(running) and _becomes_ready(running[0])

    def _start(self, folder_lock: int, new_keyspaces: Mapping[str, Mapping[str, object]]) -> None:
        former, *others = self._cluster.nodes() if self._cluster.exists() else [None]
        if others:
            command = f"kvbus cluster up --dir {shell_word(self._path)}"
            raise ConfigError(f"{self._path} holds a stopped cluster of several nodes; start it with: {command}")
        if former is not None:
            former.wait_for_exit()
        # The block stays reserved until the node listens, so stores that start together get different ports.
        with closing(PortBlock(1, preferred=None if former is None else former.port())) as ports:
            node = planned_node(self._path, 0, ports.base)
            if former is None:
                self._create(node, new_keyspaces)
            else:
                node = self._relocate(former, node)
            log_start = node.log.stat().st_size if node.log.exists() else 0
            self._keeper = start_keeper(self._path, node.name, folder_lock)
            if not _becomes_ready(node, self._keeper):
                raise StartError(f"the node has not started: {last_line(node.log, log_start) or f'see {node.log}'}")

    def _create(self, node: LocalNode, keyspaces: Mapping[str, Mapping[str, object]]) -> None:
        """Write the store's files. The list of nodes comes last, so an interrupted creation is repeated."""
        from kvbus.local.config_files import KEYS, write_configs
        from kvbus.security.new_keys import make_cluster

        node.folder.mkdir(mode=_PRIVATE_MODE, exist_ok=True)
        if not (self._path / KEYS).exists():
            staged = self._path / f"{KEYS}.new"
            shutil.rmtree(staged, ignore_errors=True)
            make_cluster(staged)
            for file in staged.iterdir():
                sync_file(file)
            sync_folder(staged)
            staged.rename(self._path / KEYS)
        write_configs([node], mode=None, extra=None, environ=os.environ, secure=True, keyspaces=keyspaces)
        sync_folder(node.folder)
        self._cluster.write([node])
        sync_folder(self._path)

    def _relocate(self, former: LocalNode, planned: LocalNode) -> LocalNode:
        """Return the node to start. Rewrite its files if the directory has moved or its ports are taken."""
        node = replace(
            former, pid=None, client=planned.client, peer=planned.peer, gossip=planned.gossip, http=planned.http
        )
        # The two files differ if a process has died between their writes.
        listen = cast("Mapping[str, str]", read_table(Path(node.config)).get("listen", {}))
        if node != replace(self._cluster.listed()[0], pid=None) or not listen.get("client", "").endswith(
            f":{node.port()}"
        ):
            from kvbus.local.config_files import relocated_nodes, write_configs

            relocated_nodes(self._cluster)
            write_configs([node], mode=None, extra=None, environ=os.environ)
            self._cluster.write([node])
        return node


def _becomes_ready(node: LocalNode, keeper: subprocess.Popen[bytes] | None = None) -> bool:
    """Wait until a node serves clients. Return False if it exits, which its ``keeper`` shows if that is given.

    Raises:
        StartError: The wait has timed out.
    """
    deadline = monotonic() + READY_SECONDS
    while node.is_running() if keeper is None else keeper.poll() is None:
        if is_serving(readiness(node.http)):
            return True
        if monotonic() > deadline:
            log_line = last_line(node.log, 0)
            raise StartError(f"{node.name} is not ready after {READY_SECONDS:.0f} s; its log ends with: {log_line}")
        sleep(_POLL_SECONDS)
    return False
