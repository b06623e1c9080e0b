"""``kvbus fault``: drop, delay, duplicate or hold the messages between nodes, or make a node hang."""

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, cast

import typer

from kvbus.cli.admin_requests import broadcast, failures, fault_text, members, require_accepted
from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import Target
from kvbus.cli.options import OutputOption
from kvbus.cli.output import EXIT_ERROR, Output, print_json, print_result, print_stderr, report_errors, say, table
from kvbus.core.faults.link_rules import MAX_HANG_MS, MAX_MS, Rule
from kvbus.core.faults.partition_spec import parse_partition
from kvbus.errors import ConfigError

app = typer.Typer(
    description='Drop, delay, duplicate or hold messages between running nodes until you run "kvbus heal", or hang a '
    "node.",
    no_args_is_help=True,
)

WaysArgument = Annotated[
    str,
    typer.Argument(
        metavar="WAYS",
        description='The affected directions: "n1 -> n2,n3" is one-way (* means all nodes), and "n1 | n2" is two-way.',
        show_default=False,
    ),
]
ChanceOption = Annotated[
    float,
    typer.Option("--chance", metavar="P", description="The fraction of messages affected: above 0 and at most 1."),
]


@app.command()
def drop(
    ways: WaysArgument,
    chance: ChanceOption = 1.0,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    output: OutputOption = Output.TABLE,
) -> None:
    """Drop messages at random. --chance 1 drops every message, so the link goes down."""
    _inject("drop", ways, cluster, output, chance=chance)


@app.command()
def delay(
    ways: WaysArgument,
    ms: Annotated[
        int, typer.Option("--ms", ge=0, le=MAX_MS, description="The delay in milliseconds.", show_default=False)
    ],
    jitter_ms: Annotated[
        int, typer.Option("--jitter-ms", ge=0, le=MAX_MS, description="The maximum random extra delay in milliseconds.")
    ] = 0,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    output: OutputOption = Output.TABLE,
) -> None:
    """Delay messages without reordering them."""
    _inject("delay", ways, cluster, output, ms=ms, jitter_ms=jitter_ms)


@app.command()
def duplicate(
    ways: WaysArgument,
    chance: ChanceOption = 1.0,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    output: OutputOption = Output.TABLE,
) -> None:
    """Duplicate messages at random."""
    _inject("duplicate", ways, cluster, output, chance=chance)


@app.command()
def clog(
    ways: WaysArgument,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    output: OutputOption = Output.TABLE,
) -> None:
    """Hold all messages until you run "kvbus heal". The connection stays open.

    Once 16 MiB of messages are held, further messages are dropped.
    """
    _inject("clog", ways, cluster, output)


@app.command()
def hang(
    name: Annotated[
        str, typer.Argument(metavar="NAME", description="The name of the node, such as n3.", show_default=False)
    ],
    seconds: Annotated[
        int, typer.Option("--seconds", ge=1, le=MAX_HANG_MS // 1000, description="The duration of the fault.")
    ] = 60,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    output: OutputOption = Output.TABLE,
) -> None:
    """Block a node while its connections stay open, as a stalled disk does.

    The node answers no request, not even "kvbus heal". To end the fault early, run "kvbus resume" or send SIGCONT.
    """
    with report_errors(output):
        require_accepted(broadcast(members(cluster, only=name), "hang", {"ms": seconds * 1000}))
    text = f"{name} hangs for {seconds} s; kvbus resume {name} or SIGCONT ends the fault early"
    print_result(output, {"node": name, "seconds": seconds}, text)


@app.command("list")
def list_faults(cluster: ClusterOptions = FROM_ENVIRONMENT, output: OutputOption = Output.TABLE) -> None:
    """List the injected faults, with the messages that each has dropped and the bytes that it is holding back."""
    with report_errors(output):
        results = broadcast(members(cluster), "faults", {})
        require_accepted(results)
    failed = failures([result for result in results if not result.is_stopped])
    rules = [{"node": result.node, **rule} for result in results for rule in result.rules]
    if output is Output.JSON:
        print_json({"faults": rules, "failed": failed})
    else:
        _print_rules(rules)
        if failed:
            print_stderr(f"kvbus: the list is incomplete: {'; '.join(each['message'] for each in failed)}")
    if failed:
        raise typer.Exit(EXIT_ERROR)


def _print_rules(rules: Sequence[Mapping[str, object]]) -> None:
    if not rules:
        say("no faults are injected")
        return
    grouped: dict[tuple[str, str, str], list[Mapping[str, object]]] = {}
    for rule in rules:
        key = (f"{rule['from']} -> {rule['to']}", fault_text(rule), str(rule["sides"]))
        grouped.setdefault(key, []).append(rule)
    table(
        ["direction", "fault", "specified as", "applied by", "frames dropped", "bytes held"],
        [
            [*key, ", ".join(str(rule["node"]) for rule in group), _sum(group, "lost"), _sum(group, "held_bytes")]
            for key, group in sorted(grouped.items())
        ],
        wrapped=["fault", "specified as", "applied by"],
    )


def _sum(rules: Sequence[Mapping[str, object]], name: str) -> str:
    return str(sum(cast("int", rule[name]) for rule in rules))


def _inject(kind: str, sides: str, cluster: ClusterOptions, output: Output, **effect: Any) -> None:
    """Install the fault rule on each sending node.

    If a sender does not respond, install it on the receivers instead.
    """
    try:
        rule = Rule(kind=kind, sides=sides, **effect)
    except ConfigError as error:
        raise typer.BadParameter(str(error)) from error
    fields = {"kind": rule.kind, "chance": rule.chance, "ms": rule.ms, "jitter_ms": rule.jitter_ms}
    with report_errors(output):
        nodes = members(cluster)
        ways = parse_partition(rule.sides, [*nodes])
        results = broadcast(
            _select_nodes(nodes, [sender for sender, _ in ways]), "fault", {**fields, "sides": rule.sides}
        )
        unresponsive = [result.node for result in results if result.is_unresponsive]
        rest = [way for way in ways if way[0] in unresponsive]
        receivers = _select_nodes(nodes, [receiver for _, receiver in rest])
        receiver_results = broadcast(receivers, "fault", {**fields, "ways": rest, "at": "receiver"})
        require_accepted([*results, *receiver_results])
    senders_applied, receivers_applied = (
        [result.node for result in each if result.error is None] for each in (results, receiver_results)
    )
    unapplied = [
        (sender, receiver)
        for sender, receiver in ways
        if sender not in senders_applied and receiver not in receivers_applied
    ]
    failed = failures([*results, *receiver_results])
    applied_by = list(dict.fromkeys(senders_applied + receivers_applied))
    if output is Output.JSON:
        print_json({**fields, "sides": rule.sides, "kept_by": applied_by, "bare": unapplied, "failed": failed})
    else:
        say(f"{fault_text(fields)}: {rule.sides} (applied by {', '.join(applied_by)})")
        reasons = "; ".join(each["message"] for each in failed)
        if receivers_applied:
            say(f"  {reasons}; {', '.join(receivers_applied)} applied the fault to incoming frames instead")
        if unapplied:
            left = ", ".join(f"{sender} -> {receiver}" for sender, receiver in unapplied)
            print_stderr(f"kvbus: the fault was not applied to {left}: {reasons}; retry when these nodes respond")
    if unapplied:
        raise typer.Exit(EXIT_ERROR)


def _select_nodes(nodes: Mapping[str, Target], names: Sequence[str]) -> dict[str, Target]:
    return {name: target for name, target in nodes.items() if name in names}
