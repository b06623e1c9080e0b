"""``kvbus autoscale``: add nodes when load is high and decommission them when it is low."""

from contextlib import suppress
from functools import partial
from pathlib import Path
from time import monotonic, sleep, strftime
from typing import Annotated

import typer

from kvbus.autoscale.controller import Controller
from kvbus.autoscale.metrics import AutoscaleMetrics
from kvbus.autoscale.providers import Provider
from kvbus.autoscale.providers.command import CommandProvider
from kvbus.autoscale.settings import AutoscaleSettings, autoscale_settings
from kvbus.autoscale.view import ClusterMonitor
from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import addresses, key_for
from kvbus.cli.output import Output, report_errors, say
from kvbus.config.schema import read_toml
from kvbus.errors import ConfigError
from kvbus.local.folder import ClusterFolder

_POLICY_PANEL, _PROVIDER_PANEL = "Scaling policy", "Provider"


def _policy_option(name: str, text: str) -> object:
    return typer.Option(name, description=text, show_default=False, rich_help_panel=_POLICY_PANEL)


def _provider_option(name: str, text: str) -> object:
    return typer.Option(name, description=text, show_default=False, rich_help_panel=_PROVIDER_PANEL)


def autoscale(
    provider: Annotated[
        str | None, _provider_option("--provider", "How nodes are started: local, command or kubernetes.")
    ] = None,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
    min_nodes: Annotated[int | None, _policy_option("--min", "Minimum number of nodes. \\[default: 3]")] = None,
    max_nodes: Annotated[int | None, _policy_option("--max", "Maximum number of nodes.")] = None,
    target: Annotated[
        float | None,
        _policy_option("--target", "Target load per node, as a fraction of one CPU. \\[default: 0.6]"),
    ] = None,
    disk_target: Annotated[
        float | None, _policy_option("--disk-target", "Maximum disk usage, from 0 to 1. \\[default: 0.7]")
    ] = None,
    out_after: Annotated[
        str | None,
        _policy_option("--out-after", "Add a node after the load has been high for this long. \\[default: 2m]"),
    ] = None,
    in_after: Annotated[
        str | None,
        _policy_option("--in-after", "Remove a node after the load has been low for this long. \\[default: 15m]"),
    ] = None,
    pause: Annotated[str | None, _policy_option("--pause", "Cooldown after each change. \\[default: 5m]")] = None,
    every: Annotated[str | None, _policy_option("--every", "Polling interval. \\[default: 10s]")] = None,
    add_command: Annotated[
        str | None,
        _provider_option(
            "--add-command",
            "With --provider command: the command that starts a node. The node's name is in $KVBUS_NODE__NAME.",
        ),
    ] = None,
    remove_command: Annotated[
        str | None,
        _provider_option("--remove-command", "With --provider command: the command that stops a decommissioned node."),
    ] = None,
    statefulset: Annotated[
        str | None, _provider_option("--statefulset", "Name of the Kubernetes StatefulSet. \\[default: kvbus]")
    ] = None,
    namespace: Annotated[
        str | None, _provider_option("--namespace", "Kubernetes namespace. \\[default: default]")
    ] = None,
    http: Annotated[
        str | None, typer.Option("--http", metavar="HOST:PORT", description="Serve metrics at this address.")
    ] = None,
    config: Annotated[
        Path | None, typer.Option("--config", description="TOML file with settings named like these options.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", description="Print decisions without acting on them.")] = False,
) -> None:
    """Add nodes when load is high and remove nodes when it is low.

    The autoscaler runs until you stop it. You can restart it on any machine.
    """
    folder, connect = cluster
    options = {
        "provider": provider, "dir": folder and str(folder), "connect": connect, "min": min_nodes, "max": max_nodes,
        "target": target, "disk_target": disk_target, "out_after": out_after, "in_after": in_after, "pause": pause,
        "every": every, "add_command": add_command, "remove_command": remove_command, "statefulset": statefulset,
        "namespace": namespace, "http": http, "dry_run": dry_run or None,
    }  # fmt: skip
    with report_errors(Output.TABLE):
        settings = autoscale_settings(read_toml(config) if config else {}, options)
        scaled = _scaled_cluster(settings)
        addresses(scaled)
        node_provider = _provider(settings, scaled.folder)
        controller = Controller(
            settings.rules,
            cluster_monitor(scaled),
            node_provider,
            clock=monotonic,
            report=write_line,
            is_dry=settings.dry_run,
        )
        metrics = AutoscaleMetrics(settings.rules)
        if settings.http is not None:
            metrics.serve(settings.http)
        with suppress(KeyboardInterrupt):
            _run(controller, metrics, settings.every, is_dry=settings.dry_run)


def _scaled_cluster(settings: AutoscaleSettings) -> ClusterOptions:
    """Return only the directory for a local cluster, and only the addresses otherwise."""
    folder, connect = ClusterOptions(Path(settings.dir) if settings.dir else None, settings.connect).or_environment()
    is_local = settings.provider == "local" or connect is None
    return ClusterOptions(folder) if is_local else ClusterOptions(connect=connect)


def cluster_monitor(cluster: ClusterOptions) -> ClusterMonitor:
    """Return a poller for a local cluster or for the nodes at the given addresses.

    For a local cluster, the poller verifies each node's identity, because another process may have taken its port.
    """
    seeds = partial(addresses, cluster)
    key = key_for(cluster)
    return (
        ClusterMonitor(seeds, key=key)
        if cluster.folder is None
        else ClusterMonitor(seeds, ClusterFolder(cluster.folder).member_ids, key=key)
    )


def _provider(settings: AutoscaleSettings, folder: Path | None) -> Provider:
    if settings.provider == "command":
        return CommandProvider(settings.add_command, settings.remove_command)
    if settings.provider == "kubernetes":
        from kvbus.autoscale.providers.kubernetes import KubernetesProvider, connect, core_api

        return KubernetesProvider(settings.statefulset, settings.namespace, connect(), core_api())
    if folder is None:
        raise ConfigError("provider local needs the cluster's directory; give --dir")
    ClusterFolder(folder).nodes()
    from kvbus.autoscale.providers.local import LocalProvider, lock_cluster

    if not settings.dry_run:
        lock_cluster(ClusterFolder(folder))
    return LocalProvider(ClusterFolder(folder))


def _run(controller: Controller, metrics: AutoscaleMetrics, every: float, *, is_dry: bool) -> None:
    """Run the controller forever. A decision to change nothing is logged only when its cause changes."""
    last_reported: tuple[int, str] | None = None
    labels = {1: "would add a node", 0: "no change", -1: "would remove a node"}
    while True:
        decision = controller.reconcile()
        metrics.record(controller.cluster_name, decision, controller.last)
        if (decision.step, decision.cause) != last_reported and (is_dry or not decision.step):
            write_line(f"{labels[decision.step]} ({decision.cause}): {decision.reason}")
        last_reported = (decision.step, decision.cause)
        sleep(every)


def write_line(text: str) -> None:
    """Print a line of the controller's log. Write errors other than a broken pipe are ignored."""
    try:
        say(f"{strftime('%H:%M:%S')} {text}")
    except BrokenPipeError:
        raise
    except OSError:
        # The disk may be full. The autoscaler must keep running, because the cluster may then need a new node.
        return
