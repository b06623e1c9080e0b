"""``kvbus cluster``: a cluster of node processes on this machine."""

from __future__ import annotations

import sys
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvbus.cli.admin_requests import broadcast, describe_faults
from kvbus.cli.cluster_options import ClusterOptions
from kvbus.cli.connection import Target, connected, key_for
from kvbus.cli.options import OutputOption
from kvbus.cli.output import Output, print_json, print_stderr, report_errors, say, table, waiting
from kvbus.cli.status.ignored_modes import ignored_mode_warnings
from kvbus.config.data_centres import Sites
from kvbus.core.topology.document import Document
from kvbus.errors import ConfigError, KvbusError
from kvbus.local import launch
from kvbus.local.folder import PORTS_PER_NODE, STOP_SECONDS, ClusterFolder, LocalNode, planned_node
from kvbus.local.launch import (
    StartedNode,
    StartError,
    is_catching_up,
    readiness,
    start_stopped,
    wait_until_ready,
)
from kvbus.local.membership import departed, newest_document
from kvbus.local.ports import DEFAULT_BASE_PORT, check_ports, ephemeral_overlap, free_base_port
from kvbus.local.process import module_environment
from kvbus.system.paths import is_file
from kvbus.system.shell_quoting import own_command, shell_word

if TYPE_CHECKING:
    from kvbus.config.schema import KeyspaceSection

app = typer.Typer(description="Run a cluster of nodes on this machine.", no_args_is_help=True)

DEFAULT_NODES = 3

FolderOption = Annotated[
    Path, typer.Option("--dir", envvar="KVBUS_DIR", description="The cluster's directory.", show_default=False)
]
NameArgument = Annotated[
    str, typer.Argument(metavar="NAME", description="A node's name, such as n2.", show_default=False)
]


@app.command()
def up(
    folder: FolderOption,
    nodes: Annotated[
        int | None,
        typer.Option(ge=1, le=99, description=f"Number of nodes. \\[default: {DEFAULT_NODES}]", show_default=False),
    ] = None,
    mode: Annotated[
        str | None,
        typer.Option(description="The default keyspace's mode: ap, cp or an installed plug-in. \\[default: ap]"),
    ] = None,
    base_port: Annotated[
        int | None,
        typer.Option(
            ge=1024,
            le=65_532,
            description=f"Lowest port to use. Each node reserves ten ports. \\[default: {DEFAULT_BASE_PORT}]",
            show_default=False,
        ),
    ] = None,
    config: Annotated[
        Path | None, typer.Option(description="TOML file with settings to merge into every node's configuration.")
    ] = None,
    secure: Annotated[
        bool, typer.Option("--secure", description="Encrypt all traffic and require client credentials.")
    ] = False,
    dcs: Annotated[
        str | None,
        typer.Option(
            description="Nodes per data centre, instead of --nodes: east=3,west=3 or east=2,west=2,north=witness"
        ),
    ] = None,
    yes: Annotated[
        bool, typer.Option("--yes", description="Apply --mode and --config to existing keyspaces without confirmation.")
    ] = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Start a cluster and wait until it is ready.

    If the directory contains a stopped cluster, this command restarts it. The cluster keeps its data, and it keeps
    every setting that you do not override with an option. If --mode or --config changes the mode of a keyspace with
    data, the command asks for confirmation and then switches the keyspace.
    """
    from kvbus.local.config_files import (
        configured_keyspaces,
        configured_modes,
        contains_request,
        relocated_nodes,
        requested_keyspaces,
        write_configs,
    )

    with report_errors(output):
        mode = None if mode is None else _installed_mode(mode)
        cluster_folder = ClusterFolder(folder)
        with cluster_folder.locked():
            before = relocated_nodes(cluster_folder) if cluster_folder.exists() else []
            sites = None if dcs is None else _sites(cluster_folder, dcs, nodes)
            count = nodes if sites is None else len(sites.dcs)
            saved_configs = {path: path.read_bytes() for node in before if is_file(path := Path(node.config))}
            old_sections = configured_keyspaces(before[0]) if before and (mode or config) else dict[str, object]()
            if before and config:
                _record_switches(before)
            old_modes = configured_modes(before[0]) if before and (mode or config) else {}
            chosen = _prepare_nodes(cluster_folder, count, mode, base_port, config, secure=secure, sites=sites)
            wanted = requested_keyspaces(mode, config) if before else {}
            new_modes = configured_modes(chosen[0]) if wanted else {}
            switches = [name for name in wanted if name in old_modes and old_modes[name] != new_modes[name]]
            # A script may run in a terminal, so a request that the files already contain never causes a question.
            may_apply = yes or (sys.stdin.isatty() and not contains_request(old_sections, wanted))
            try:
                with _rollback_on_failure(cluster_folder, before, saved_configs, switches):
                    _launch(cluster_folder, chosen)
            except StartError:
                if not (switches and may_apply):
                    raise
                # The nodes accept another mode only for an empty keyspace. They start with the old one and switch.
                with _rollback_on_failure(cluster_folder, before, saved_configs):
                    write_configs(
                        chosen, mode=mode, extra=config, environ=module_environment(), secure=secure, frozen=switches
                    )
                    _launch(cluster_folder, chosen)
            # The cluster can differ from the request only if a file does, or if a stored topology overrides the files.
            if wanted and (switches or newest_document(chosen) is not None):
                _apply_keyspaces(cluster_folder, wanted, may_apply=may_apply, is_confirmed=yes)
            _warn_of_ignored_modes(chosen)
        if output is Output.JSON:
            _print_nodes(cluster_folder.nodes(), output)
            return
        names = f"{len(chosen)} nodes are" if len(chosen) > 1 else "1 node is"
        say(f"{names} ready in {folder}; the first serves clients at {chosen[0].client}")
        say(f"  {own_command()} put greeting hello --dir {shell_word(folder)}")
        say(f"  {own_command()} get greeting --dir {shell_word(folder)}")


def _warn_of_ignored_modes(nodes: Sequence[LocalNode]) -> None:
    """Warn about the modes in the nodes' files that a switch overrides. The nodes only log that."""
    from kvbus.local.config_files import configured_modes

    if (document := newest_document(nodes)) is None:
        return
    if switched := {each.name: each.mode for each in document.keyspaces if document.was_switched(each.name)}:
        for warning in ignored_mode_warnings(switched, {node.name: configured_modes(node) for node in nodes}):
            print_stderr(f"kvbus: {warning}")


def _record_switches(nodes: Sequence[LocalNode]) -> None:
    """Write the modes of switched keyspaces to the nodes' files, against which new settings are validated."""
    from kvbus.config.schema import KeyspaceSection
    from kvbus.local.config_files import configured_modes, write_switched

    if (document := newest_document(nodes)) is None:
        return
    modes = {each.name: each.mode for each in document.keyspaces if each.mode in document.file_modes(each.name)}
    for node in nodes:
        if outdated := [name for name, mode in configured_modes(node).items() if modes.get(name, mode) != mode]:
            write_switched([node], {name: KeyspaceSection(mode=modes[name]) for name in outdated})


def _apply_keyspaces(
    cluster_folder: ClusterFolder, wanted: Mapping[str, KeyspaceSection], *, may_apply: bool, is_confirmed: bool
) -> None:
    """Make the running cluster's keyspaces match ``wanted``. Unless ``may_apply``, only report that they differ."""
    from kvbus.cli.cluster import apply
    from kvbus.local.config_files import write_switched

    try:
        with connected(ClusterOptions(cluster_folder.folder), routing="topology") as connection:
            steps = apply.plan(connection, wanted, keeps_omitted=True)
            if steps and not may_apply:
                names = ", ".join(dict.fromkeys(step.keyspace for step in steps))
                raise ConfigError(f"kvbus keyspace has changed {names}, which takes precedence; add --yes to override")
            if steps:
                apply.show_plan(connection, steps, print_stderr, keeps_newest=False)
                if not is_confirmed:
                    apply.confirm_plan()
                apply.perform(connection, steps, print_stderr, keeps_newest=False)
    except KvbusError as error:
        if may_apply:
            print_stderr(
                f"the cluster in {cluster_folder.folder} is running, but its keyspaces differ from the request"
            )
            raise
        print_stderr(f"the cluster keeps its keyspace settings: {error}")
    else:
        switched = {step.keyspace: wanted[step.keyspace] for step in steps if step.action == "switch"}
        if switched:
            write_switched(cluster_folder.nodes(), switched)


def _installed_mode(given: str) -> str:
    """Return the name of the installed mode that ``--mode`` selects."""
    from kvbus.plugins import mode_capabilities, mode_name

    name = mode_name(given)
    try:
        mode_capabilities(name)
    except ConfigError as error:
        raise typer.BadParameter(str(error), param_hint="--mode") from error
    return name


@contextmanager
def _rollback_on_failure(
    cluster_folder: ClusterFolder,
    before: Sequence[LocalNode],
    saved_configs: Mapping[Path, bytes],
    switches: Sequence[str] = (),
) -> Generator[None]:
    """Restore the previous ports and settings if the nodes fail to start with the new ones.

    ``switches`` names the keyspaces whose modes the new settings change.
    """
    try:
        yield
    except BaseException as error:
        if before:
            # Ignore a full disk. In that case, cluster.json keeps the PIDs of processes that have exited.
            with suppress(OSError):
                cluster_folder.write([replace(node, pid=None) for node in before])
        else:
            cluster_folder.path.unlink(missing_ok=True)
        for path, content in saved_configs.items():
            # Unchanged files are not rewritten, because the write could fail on a full disk.
            if path.read_bytes() != content:
                path.write_bytes(content)
        if isinstance(error, StartError) and before:
            fix = f"start them individually with: kvbus cluster start NAME --dir {shell_word(cluster_folder.folder)}"
            if switches:
                fix = f"to switch the mode of {', '.join(switches)} with its data, repeat the command with --yes"
            raise StartError(f"{error}. All nodes were stopped again; {fix}") from error
        raise


def _launch(cluster_folder: ClusterFolder, nodes: list[LocalNode]) -> None:
    """Start stopped nodes and wait until all are ready. On failure, kill all of them.

    Each PID is recorded as soon as its process exists.
    """
    launched: list[StartedNode] = []
    try:
        for node in nodes:
            launched.append(launch.start(node))
            known = [replace(each.node, pid=each.process.pid) for each in launched]
            cluster_folder.write(known + nodes[len(known) :])
        with waiting("starting") as progress:
            wait_until_ready(launched, [], progress)
    except BaseException:
        for each in launched:
            each.process.kill()
        for each in launched:
            each.process.wait()
        raise


def _prepare_nodes(
    cluster_folder: ClusterFolder,
    nodes: int | None,
    mode: str | None,
    base_port: int | None,
    config: Path | None,
    *,
    secure: bool,
    sites: Sites | None,
) -> list[LocalNode]:
    """Return the nodes to start, after checking their ports and writing their configuration files."""
    from kvbus.local.config_files import write_configs

    before = cluster_folder.nodes() if cluster_folder.exists() else []
    alive = [node.name for node in before if node.is_running()]
    if alive:
        where = f"--dir {shell_word(cluster_folder.folder)}"
        fix = f"start one of its nodes with: kvbus cluster start NAME {where}"
        if config is not None:
            fix = f"apply the file's keyspaces now with: kvbus keyspace apply {shell_word(config)} {where}"
        elif mode is not None:
            fix = f"switch the mode now with: kvbus keyspace set default --mode {mode} {where}"
        raise ConfigError(
            f"the cluster in {cluster_folder.folder} is already running ({', '.join(alive)}); stop it with: "
            f"kvbus cluster down {where}, or {fix}"
        )
    document = newest_document(before)
    before = _members(before, document)
    if before and nodes not in (None, len(before)):
        raise ConfigError(
            f"{cluster_folder.folder} holds the data of {len(before)} nodes, not {nodes}; omit --nodes, "
            f"and once it is running add nodes with: kvbus cluster add --dir {shell_word(cluster_folder.folder)}"
        )
    if document is not None and base_port not in (None, before[0].port()):
        raise ConfigError(
            f"nodes have joined or left the cluster in {cluster_folder.folder}, so its addresses are fixed; "
            "omit --base-port"
        )
    for node in before:
        node.wait_for_exit()
    stopped = [replace(node, pid=None) for node in before]
    if stopped and mode is None and base_port is None and config is None and not secure:
        check_ports(stopped)
        return stopped
    planned = stopped
    if not stopped or (base_port is not None and document is None):
        count = len(before) or nodes or DEFAULT_NODES
        planned = [
            planned_node(cluster_folder.folder, number, base_port or DEFAULT_BASE_PORT) for number in range(count)
        ]
    check_ports(planned)
    if base_port is not None:
        _warn_of_ephemeral_ports(range(base_port, base_port + PORTS_PER_NODE * len(planned)))
    write_configs(planned, mode=mode, extra=config, environ=module_environment(), secure=secure, sites=sites)
    return planned


def _sites(cluster_folder: ClusterFolder, dcs: str, nodes: int | None) -> Sites:
    if nodes is not None:
        raise typer.BadParameter("--dcs already sets the number of nodes; omit --nodes", param_hint="--nodes")
    if cluster_folder.exists():
        raise ConfigError(
            f"{cluster_folder.folder} already contains a cluster, and its data centres cannot be changed; omit --dcs"
        )
    return Sites.read(dcs)


def _members(nodes: list[LocalNode], document: Document | None) -> list[LocalNode]:
    """Return the nodes that are still members, and print a notice for each node that has left."""
    former = departed(nodes, document)
    for node in former:
        print_stderr(
            f"{node.name} has left the cluster and is not started; you can delete its directory: {node.folder}"
        )
    return [node for node in nodes if node not in former]


def _warn_of_ephemeral_ports(ports: range) -> None:
    ephemeral = ephemeral_overlap(ports)
    if ephemeral is not None:
        free = free_base_port(len(ports) // PORTS_PER_NODE)
        print_stderr(
            f"ports {ephemeral[0]} to {ephemeral[-1]} are this system's ephemeral ports, so a node may find its port "
            f"in use when it restarts; --base-port {free} is free"
        )


@app.command()
def down(folder: FolderOption, output: OutputOption = Output.TABLE) -> None:
    """Stop all nodes gracefully and keep their data."""
    with report_errors(output):
        cluster_folder = ClusterFolder(folder)
        running = [node for node in cluster_folder.nodes() if node.is_running()]
        for node in running:
            node.request_stop()
        with waiting("stopping") as progress:
            for number, node in enumerate(running):
                progress(number, len(running))
                if not node.wait_for_exit():
                    node.kill()
                    print_stderr(f"{node.name} did not stop within {STOP_SECONDS:.0f} s and was killed")
                # The keeper of an open store would otherwise restart the node during the wait for the others.
                cluster_folder.mark_stopped(node.name)
        cluster_folder.mark_stopped(*(node.name for node in cluster_folder.nodes()))
        if output is Output.JSON:
            _print_nodes(cluster_folder.nodes(), output)
        else:
            say(f"stopped {', '.join(node.name for node in running)}" if running else "no node was running")


@app.command()
def status(folder: FolderOption, output: OutputOption = Output.TABLE) -> None:
    """Show the state of each node's process."""
    with report_errors(output):
        _print_nodes(ClusterFolder(folder).nodes(), output)


@app.command()
def start(name: NameArgument, folder: FolderOption, output: OutputOption = Output.TABLE) -> None:
    """Start one stopped node and wait until it is ready."""
    with report_errors(output):
        cluster_folder = ClusterFolder(folder)
        started = start_stopped(cluster_folder, name)
        node = cluster_folder.node(name)
        if started is None:
            resume = f"kvbus resume {name} --dir {shell_word(folder)}"
            fix = f", but paused; resume it with: {resume}" if node.is_paused() else ""
            print_node_result(cluster_folder, name, f"{name} is already running{fix}", output)
            return
        try:
            nodes = cluster_folder.nodes()
            absent = {name, *(each.name for each in departed(nodes, newest_document(nodes)))}
            others = [each for each in nodes if each.name not in absent and each.is_running() and not each.is_paused()]
            faults = _faults_at(folder, others)
            with waiting("starting") as progress:
                # If faults are injected, do not wait for links to the other nodes, because they may never come up.
                wait_until_ready([started], [] if faults else others, progress)
        except BaseException:
            started.process.kill()
            started.process.wait()
            cluster_folder.mark_stopped(name)
            raise
        more = f"; did not wait for its links because of injected faults ({'; '.join(faults)})" if faults else ""
        response = readiness(node.http)
        state = "is catching up and serving clients" if is_catching_up(response) else "is ready"
        if response.get("lacks_data"):
            state = "is rebuilding its data and serving clients"
        print_node_result(cluster_folder, name, f"{name} {state} at {node.client}{more}", output)


@app.command()
def stop(name: NameArgument, folder: FolderOption, output: OutputOption = Output.TABLE) -> None:
    """Stop one node gracefully (SIGTERM)."""
    with report_errors(output):
        cluster_folder = ClusterFolder(folder)
        node = cluster_folder.node(name)
        message = f"{name} was not running"
        if node.is_running():
            message = f"stopped {name}" if node.stop() else f"{name} did not stop in time and was killed"
        cluster_folder.mark_stopped(name)
        print_node_result(cluster_folder, name, message, output)


@app.command()
def kill(name: NameArgument, folder: FolderOption, output: OutputOption = Output.TABLE) -> None:
    """Kill one node to simulate a crash (SIGKILL)."""
    with report_errors(output):
        cluster_folder = ClusterFolder(folder)
        node = cluster_folder.node(name)
        message = f"{name} was not running"
        if node.is_running():
            node.kill()
            message = f"killed {name}"
        cluster_folder.mark_stopped(name)
        print_node_result(cluster_folder, name, message, output)


def _faults_at(folder: Path, nodes: Sequence[LocalNode]) -> list[str]:
    key = key_for(ClusterOptions(folder))
    results = broadcast({node.name: Target(node.client, node.member_id(), key) for node in nodes}, "faults", {})
    return describe_faults([rule for response in results for rule in response.rules])


def print_node_result(cluster_folder: ClusterFolder, name: str, message: str, output: Output) -> None:
    """Print the result of a command on one node, either as ``message`` or as the node's JSON entry."""
    if output is Output.JSON:
        _print_nodes([cluster_folder.node(name)], output)
    else:
        say(message)


def _print_nodes(nodes: list[LocalNode], output: Output) -> None:
    if output is Output.JSON:
        print_json({"nodes": [{**asdict(node), "state": _state(node)} for node in nodes]})
        return
    table(
        ["node", "state", "pid", "client", "http"],
        [[n.name, _state(n), str(n.pid or ""), n.client, f"http://{n.http}"] for n in nodes],
    )
    say("")
    for node in nodes:
        say(f"{node.name} stores its data in {node.data_dir}")


def _state(node: LocalNode) -> str:
    if node.is_running():
        return "paused" if node.is_paused() else "running"
    return "stopped" if node.pid is None else "ended"
