"""Admin requests that are sent to several nodes concurrently, and helpers that summarize the replies."""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import MappingProxyType
from typing import NamedTuple, cast

from kvbus.cli.cluster_options import ClusterOptions
from kvbus.cli.connection import Target, connected, is_refused, key_for, listens
from kvbus.client.api.member_id import MemberId
from kvbus.errors import ClientError, ConfigError
from kvbus.local.folder import ClusterFolder

_DEADLINE_MS = 2000
_MAX_CONCURRENT = 16
_NO_RESPONSE_CODES = ("timeout", "unreachable")


class NodeResult(NamedTuple):
    """One node's reply to an admin request, or the error that the request failed with.

    ``is_stopped`` is true if no process listens at the node's address. Such a node has no injected faults.
    """

    node: str
    reply: Mapping[str, object] = MappingProxyType({})
    error: ClientError | None = None
    is_stopped: bool = False

    @property
    def rules(self) -> Sequence[Mapping[str, object]]:
        """The node's active fault rules. The list is empty if the request failed."""
        return cast("Sequence[Mapping[str, object]]", self.reply.get("rules", ()))

    @property
    def is_unresponsive(self) -> bool:
        """Whether the request timed out or the node was unreachable. A rejected request does not count."""
        return self.error is not None and self.error.code in _NO_RESPONSE_CODES


def members(cluster: ClusterOptions, only: str | None = None) -> dict[str, Target]:
    """Return all members by name, including stopped ones, as reported by the first node that responds.

    Raises:
        ConfigError: ``only``, which restricts the result to one member, is not the name of a member.
        Unreachable: No node responds.
    """
    with connected(cluster) as connection:
        targets = {node.name: connection.target(node) for node in connection.members}
    if only is not None and only not in targets:
        raise ConfigError(f"there is no node {only!r}; there are: {', '.join(targets)}")
    return targets if only is None else {only: targets[only]}


def current_and_former_members(cluster: ClusterOptions) -> dict[str, Target]:
    """Return the members and any former members in the directory of ``--dir`` that are still running.

    A former member may still have fault rules.

    Raises:
        Unreachable: No node responds.
    """
    targets = members(cluster)
    if cluster.folder is None or cluster.connect is not None:
        return targets
    name = next(iter(targets.values())).member.cluster
    key = key_for(cluster)
    former = [node for node in ClusterFolder(cluster.folder).nodes() if node.name not in targets and node.is_running()]
    return targets | {node.name: Target(node.client, MemberId(name, node.name, ""), key) for node in former}


def broadcast(nodes: Mapping[str, Target], operation: str, fields: Mapping[str, object]) -> list[NodeResult]:
    """Send ``admin.OPERATION`` to all ``nodes`` concurrently, and return the results in the order of ``nodes``."""
    if not nodes:
        return []
    with ThreadPoolExecutor(min(_MAX_CONCURRENT, len(nodes))) as pool:
        return list(pool.map(partial(_send_request, operation, fields), nodes, nodes.values()))


def _send_request(operation: str, fields: Mapping[str, object], name: str, target: Target) -> NodeResult:
    from kvbus.client import Client, Unreachable

    address, member, key = target
    if not listens(address):
        is_stopped = is_refused(address)
        reason = "is not running" if is_stopped else f"cannot be reached at {address}"
        return NodeResult(name, error=Unreachable(f"{name} {reason}"), is_stopped=is_stopped)
    try:
        expected = {address: member}
        with Client(address, routing="direct", deadline_ms=_DEADLINE_MS, expected=expected, key=key) as client:
            reply = client.admin(operation, fields)
    except ClientError as error:
        if error.code in _NO_RESPONSE_CODES:
            reason = "it may be paused or hung, or another process may be using its address"
            message = f"{name} did not respond within {_DEADLINE_MS // 1000} s ({reason})"
            error = type(error)(message, definite=error.definite)
        return NodeResult(name, error=error)
    return NodeResult(name, reply)


def require_accepted(results: Sequence[NodeResult]) -> list[str]:
    """Return the names of the nodes that accepted the request.

    Raises:
        ClientError: The request failed on all nodes. The error is the first rejection, or the first error if no node
            responded.
    """
    accepted = [result.node for result in results if result.error is None]
    errors = [result.error for result in results if result.error is not None]
    if errors and not accepted:
        raise next((error for error in errors if error.code not in _NO_RESPONSE_CODES), errors[0])
    return accepted


def failures(results: Sequence[NodeResult]) -> list[dict[str, str]]:
    """Return the name and the error of each node on which the request failed, for JSON output."""
    return [
        {"node": result.node, "code": result.error.code, "message": result.error.message}
        for result in results
        if result.error is not None
    ]


def describe_faults(rules: Sequence[Mapping[str, object]]) -> list[str]:
    """Return one line for each injected fault, such as ``partition: n1 | n2,n3``."""
    lines = [f"{fault_text(rule)}: {rule['sides']}" for rule in rules]
    return list(dict.fromkeys(lines))


def fault_text(rule: Mapping[str, object]) -> str:
    """Describe a rule's effect, such as ``drop 30 %`` or ``delay 100 ms + 0 to 20``."""
    kind, chance = str(rule["kind"]), cast("float", rule["chance"])
    if kind == "delay":
        jitter = f" + 0 to {rule['jitter_ms']}" if rule["jitter_ms"] else ""
        return f"{kind} {rule['ms']} ms{jitter}"
    return kind if chance >= 1 else f"{kind} {chance * 100:g} %"
