"""Starting the nodes of a local cluster, and waiting until they are ready and connected to each other."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from time import monotonic, sleep
from typing import cast

from kvbus.errors import ConfigError, KvbusError
from kvbus.local.config_files import relocated_nodes
from kvbus.local.folder import ClusterFolder, LocalNode
from kvbus.local.membership import refresh_join_addresses
from kvbus.local.ports import check_ports
from kvbus.local.process import last_line, spawn

READY_SECONDS = 60.0
_REFUSED_SECONDS = 5.0
_AGREED_SECONDS = 5.0
_POLL_SECONDS = 0.05
_ANSWER_SECONDS = 2.0


class StartError(KvbusError):
    """A node failed to start. The message contains the last line of its log."""


@dataclass(slots=True)
class StartedNode:
    """A node's newly started process, and the offset in the log file at which its output begins."""

    node: LocalNode
    process: subprocess.Popen[bytes]
    log_start: int


def start(node: LocalNode, within: Sequence[str] = ()) -> StartedNode:
    """Start one node's process.

    ``within`` is put in front of the node's command line, for example to enter a network namespace. That program must
    exec the node rather than fork it.

    Raises:
        ConfigError: The node's directory or configuration file is missing.
    """
    if not Path(node.config).is_file():
        raise ConfigError(f"{node.config} is missing; restore it, or create a cluster in another --dir")
    log_start = node.log.stat().st_size if node.log.exists() else 0
    return StartedNode(node, spawn(Path(node.config), node.log, within), log_start)


def start_stopped(place: ClusterFolder, name: str) -> StartedNode | None:
    """Start a node of a cluster and record its PID. Return None if it is already running.

    Raises:
        ConfigError: There is no such node, its configuration file is missing, or one of its ports is in use.
        OSError: The PID cannot be recorded. The process has been killed.
    """
    place.node(name)  # Check that the cluster exists first, because locking creates the directory.
    with place.locked():
        nodes = relocated_nodes(place)
        node = place.node(name)
        if node.is_running():
            return None
        node.wait_for_exit()
        check_ports([node])
        refresh_join_addresses(node, nodes)
        started = start(node)
        try:
            place.set_pid(name, started.process.pid)
        except BaseException:
            started.process.kill()
            started.process.wait()
            raise
        return started


def wait_until_ready(
    started: Sequence[StartedNode], others: Sequence[LocalNode], progress: Callable[[int, int], None]
) -> None:
    """Wait until every node in ``started`` and ``others`` is serving and is connected to all the others.

    ``progress`` is called with the number of ready nodes and the total number of nodes.

    Raises:
        StartError: A started node exited, nodes rejected each other for several seconds, or the wait timed out.
    """
    nodes = [each.node for each in started] + list(others)
    waiting = nodes
    now = monotonic()
    give_up, refused_until = now + READY_SECONDS, now + _REFUSED_SECONDS
    while True:
        for each in started:
            if each.process.poll() is not None:
                said = last_line(each.node.log, each.log_start)
                raise StartError(f"{each.node.name} exited during start-up: {said or f'see {each.node.log}'}")
        names = [node.name for node in nodes]
        answers = {node: readiness(node.http) for node in waiting}
        waiting = [node for node, answer in answers.items() if not _is_ready(answer, names)]
        progress(len(nodes) - len(waiting), len(nodes))
        if not waiting:
            _wait_for_voters(nodes)
            return
        now = monotonic()
        refusal = next(filter(None, (_refusal(answers.get(each.node, {})) for each in started)), None)
        if refusal is None and len(nodes) == 1 and _is_refused(answers[nodes[0]]):
            refusal = (
                f"{nodes[0].name} has a new data directory, and no other node to accept it; start another one first"
            )
        if refusal is None:
            refused_until = now + _REFUSED_SECONDS
        elif now > refused_until:
            raise StartError(f"the nodes reject each other: {refusal}")
        if now > give_up:
            late = waiting[0]
            said = last_line(late.log, 0)
            raise StartError(f"{late.name} is not ready after {READY_SECONDS:.0f} s; its log ends with: {said}")
        sleep(_POLL_SECONDS)


def _wait_for_voters(nodes: Sequence[LocalNode]) -> None:
    """Wait a few seconds for all CP replicas to become Raft voters and catch up.

    Until then, the cluster cannot tolerate the loss of a node. The wait is bounded, because a replica that is being
    rebuilt may need much longer.
    """
    give_up = monotonic() + _AGREED_SECONDS
    while monotonic() < give_up and any(_is_about_to_vote(readiness(node.http)) for node in nodes):
        sleep(_POLL_SECONDS)


def _is_about_to_vote(answer: Mapping[str, object]) -> bool:
    links = list(cast("Mapping[str, object]", answer.get("members", {})).values())
    can_catch_up = 2 * links.count("up") > len(links)
    return bool(answer.get("learner_of")) or (can_catch_up and is_catching_up(answer))


def is_catching_up(answer: Mapping[str, object]) -> bool:
    """Return whether a ``/readyz`` response says that the node's CP replicas have not caught up yet."""
    return "catching_up" in _reasons(answer)


def _is_ready(answer: Mapping[str, object], names: Sequence[str]) -> bool:
    members = answer.get("members")
    if not (answer.get("ready") or _serves_while_waiting(answer)) or not isinstance(members, dict):
        return False
    states = cast("Mapping[str, object]", members)
    return all(states.get(name) == "up" for name in names)


def _is_refused(answer: Mapping[str, object]) -> bool:
    return "not_accepted" in _reasons(answer) and not answer.get("lacks_data")


def _serves_while_waiting(answer: Mapping[str, object]) -> bool:
    """Return whether a node has started and is waiting for other members, which may take a long time."""
    reasons = _reasons(answer).keys()
    return bool(answer.get("lacks_data")) or (bool(reasons) and reasons <= {"outdated_topology", "catching_up"})


def _reasons(answer: Mapping[str, object]) -> Mapping[str, str]:
    return cast("Mapping[str, str]", answer.get("reasons", {}))


def _refusal(answer: Mapping[str, object]) -> str | None:
    refusals = answer.get("refusals")
    return next(iter(cast("Mapping[str, str]", refusals).values()), None) if isinstance(refusals, dict) else None


def readiness(http: str) -> Mapping[str, object]:
    """Return the ``/readyz`` response of the node at ``http`` (host:port), or an empty mapping if there is none."""
    connection = HTTPConnection(http, timeout=_ANSWER_SECONDS)
    try:
        connection.request("GET", "/readyz")
        return cast("Mapping[str, object]", json.loads(connection.getresponse().read()))
    except (OSError, HTTPException, ValueError):
        return {}
    finally:
        connection.close()
