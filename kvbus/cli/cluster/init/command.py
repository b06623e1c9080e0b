"""The ``kvbus init`` command and the deployment steps that it prints."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvbus.cli.output import Output, report_errors, say
from kvbus.system.shell_quoting import shell_word

if TYPE_CHECKING:
    from kvbus.cli.cluster.init.plan import Plan

_CONFIG_DIR = "/etc/kvbus"


def init(
    members: Annotated[
        str,
        typer.Option(
            metavar="NAME=ADDRESS,…",
            help="Name and address of each machine. Use NAME@DC=ADDRESS to set a data centre.",
            show_default=False,
        ),
    ],
    folder: Annotated[
        Path, typer.Option("--dir", help="Output directory. Its name becomes the cluster's name.", show_default=False)
    ],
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
) -> None:
    """Generate the files for a multi-machine cluster and print the deployment steps.

    If the directory already contains the files of a cluster, the new machines are configured to join that cluster.
    If it contains only saved credentials, the new cluster uses them.
    """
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


def _print_steps(folder: Path, made: Plan) -> None:
    """Print deployment commands that a user with root access can run unchanged."""
    from kvbus.cli.cluster.init.plan import CONFIG_FILE, KEYS, TEMPLATE_UNIT_FILE, UNIT_FILE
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
