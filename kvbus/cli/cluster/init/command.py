"""The ``kvbus init`` command and the deployment steps that it prints."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvbus.cli.cluster.init.staging import check_absent, staging
from kvbus.cli.cluster.init.templates import (
    KUBERNETES,
    MONITORING,
    TARGETS_FILE,
    has_own_targets,
    write_kubernetes,
    write_monitoring,
)
from kvbus.cli.output import Output, report_errors, say
from kvbus.system.shell_quoting import shell_word

if TYPE_CHECKING:
    from kvbus.cli.cluster.init.plan import Plan

_CONFIG_DIR = "/etc/kvbus"


def init(
    folder: Annotated[
        Path, typer.Option("--dir", help="Output directory. Its name becomes the cluster's name.", show_default=False)
    ],
    members: Annotated[
        str | None,
        typer.Option(
            metavar="NAME=ADDRESS,…",
            help="Name and address of each machine. Use NAME@DC=ADDRESS to set a data centre.",
            show_default=False,
        ),
    ] = None,
    insecure: Annotated[bool, typer.Option("--insecure", help="Disable encryption and authentication.")] = False,
    expect_nodes: Annotated[
        int | None,
        typer.Option(
            metavar="N", min=1, max=1000, help="Choose partitions and Raft groups for a cluster that grows to N nodes."
        ),
    ] = None,
    nodes_per_machine: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            max=64,
            help="Run N nodes on each machine to use more cores. "
            "Each machine is treated as a rack, so replicas are spread over different machines.",
        ),
    ] = None,
    monitoring: Annotated[
        bool,
        typer.Option(
            "--monitoring",
            help="Write only the Prometheus and Grafana files, for the nodes in the directory. "
            "With --members, they are always written.",
        ),
    ] = False,
    kubernetes: Annotated[
        bool, typer.Option("--kubernetes", help="Write Kubernetes manifests instead of files for machines.")
    ] = False,
    image: Annotated[
        str | None, typer.Option(metavar="NAME", help="The container image that the Kubernetes manifests run.")
    ] = None,
) -> None:
    """Generate the files for a multi-machine cluster and print the deployment steps.

    The files include the Prometheus configuration, the alert rules and the Grafana dashboards.

    If the directory already contains the files of a cluster, the new machines are configured to join that cluster.
    If it contains only saved credentials, the new cluster uses them.
    """
    if image is not None and not kubernetes:
        raise typer.BadParameter("requires --kubernetes", param_hint="--image")
    if members is None:
        if not (monitoring or kubernetes):
            raise typer.BadParameter(
                "is required, unless you pass --kubernetes or --monitoring", param_hint="--members"
            )
        if insecure or expect_nodes or nodes_per_machine:
            raise typer.BadParameter("--insecure, --expect-nodes and --nodes-per-machine require --members")
        with report_errors(Output.TABLE):
            _write_templates(folder, image, monitoring=monitoring, kubernetes=kubernetes)
        return
    if kubernetes:
        raise typer.BadParameter("cannot be combined with --members", param_hint="--kubernetes")
    from kvbus.cli.cluster.init.machines import machines
    from kvbus.cli.cluster.init.plan import KEYS, plan

    with report_errors(Output.TABLE):
        made = plan(
            folder,
            machines(members),
            insecure=insecure,
            expected_nodes=expect_nodes,
            nodes_per_machine=nodes_per_machine,
        )
        reuses_keys = made.reuses_keys(folder)
        made.write(folder)
        if reuses_keys:
            say(f"The new cluster uses the existing credentials in {shell_word(folder / KEYS)}.")
        _print_steps(folder, made)
        _print_monitoring(folder)


def _write_templates(folder: Path, image: str | None, *, monitoring: bool, kubernetes: bool) -> None:
    from kvbus.cli.cluster.init.scrape_targets import scrape_targets

    check_absent(folder, [name for name, wanted in ((MONITORING, monitoring), (KUBERNETES, kubernetes)) if wanted])
    with staging(folder) as place:
        if monitoring:
            write_monitoring(place / MONITORING, scrape_targets(folder))
        if kubernetes:
            write_kubernetes(place / KUBERNETES, image)
    if kubernetes:
        where = shell_word(folder / KUBERNETES)
        say(
            f"{where} has the manifests and a Dockerfile. Put the kvbus wheel there, build and push the image, and run:"
        )
        say("  kvbus keygen && kubectl create secret generic kvbus-keys --from-file=keys")
        say(f"  {where}/apply.sh")
    if monitoring:
        _print_monitoring(folder)


def _print_monitoring(folder: Path) -> None:
    where = shell_word(folder / MONITORING)
    if has_own_targets(folder / MONITORING):
        say(f"{where} has the files for Prometheus and Grafana. {TARGETS_FILE} lists the nodes to scrape.")
    else:
        say(f"{where} was left unchanged. For new monitoring files, run: kvbus init --monitoring --dir ANOTHER_DIR")


def _print_steps(folder: Path, made: Plan) -> None:
    """Print deployment commands that a user with root access can run unchanged."""
    from kvbus.cli.cluster.init.node_files import CONFIG_FILE
    from kvbus.cli.cluster.init.plan import KEYS, TEMPLATE_UNIT_FILE, UNIT_FILE
    from kvbus.security.key_files import FIRST_CLIENT

    where = shell_word(folder)
    configs = f"{_CONFIG_DIR}/{'*.toml' if made.is_secured or made.instances else CONFIG_FILE}"
    own = f"{configs} {_CONFIG_DIR}/*.key" if made.is_secured else configs
    key = f"KVBUS_KEY={where}/{KEYS}/{FIRST_CLIENT}.key " if made.is_secured else ""
    clients = [*made.join_addresses, *(node.client for node in made.nodes if node.number <= 1)]
    say(f"{where} has a directory for each machine. Install kvbus in /opt/kvbus on each one, then run as root:")
    say(f"  useradd --system kvbus; install -d {_CONFIG_DIR}")
    say("On this machine:")
    for machine in made.machines:
        say(f"  scp {where}/{machine.name}/* root@{machine.host}:{_CONFIG_DIR}/")
    say("On each machine:")
    say(f"  chown kvbus {own}")
    if made.instances:
        say(f"  cp {_CONFIG_DIR}/{TEMPLATE_UNIT_FILE} /etc/systemd/system/")
        say(f"  systemctl enable --now {' '.join(f'kvbus@{number}' for number in made.instances)}")
    else:
        say(f"  systemctl enable --now {_CONFIG_DIR}/{UNIT_FILE}")
    say("On this machine:")
    say(f"  export {key}KVBUS_CONNECT={','.join(clients).replace('tcp://', '')}")
    say("  kvbus status")
    if made.orphans:
        say("No new node replaces the following members, so force-remove them if they are still in the cluster:")
        say(f"  kvbus leave {shell_word(','.join(made.orphans))} --lost")
    if made.may_have_orphans:
        say("If a new machine replaces one that ran more nodes, force-remove each node that has no replacement:")
        say("  kvbus leave NAME --lost")
