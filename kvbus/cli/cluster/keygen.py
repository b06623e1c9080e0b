"""``kvbus keygen``: create and rotate the credentials of a cluster and its clients."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from kvbus.cli.output import Output, failures_shown, say
from kvbus.core.authorization import ROLES
from kvbus.errors import ConfigError
from kvbus.system.shell_quoting import shell_word

_ROLE = "write"
ClientArgument = Annotated[
    str | None, typer.Argument(metavar="[CLIENT]", help="The client that gets a key; without it, the cluster does.")
]
KeysOption = Annotated[Path, typer.Option("--keys", metavar="DIR", help="The folder with the cluster's keys.")]
RoleOption = Annotated[
    str | None, typer.Option("--role", help=f"What the client may do: {', '.join(ROLES)}.", show_default=_ROLE)
]
SpacesOption = Annotated[
    list[str] | None, typer.Option("--ks", metavar="KEYSPACE", help="It may use only this one; may be repeated.")
]
ReplaceOption = Annotated[bool, typer.Option("--replace", help="Make a new key; the old one is accepted as well.")]
DropOption = Annotated[bool, typer.Option("--drop-old", help="Accept only the newest key from here on.")]


def keygen(
    client: ClientArgument = None,
    folder: KeysOption = Path("keys"),
    role: RoleOption = None,
    ks: SpacesOption = None,
    replace: ReplaceOption = False,
    drop_old: DropOption = False,
) -> None:
    """Create or rotate the credentials of a secured cluster or of one of its clients."""
    with failures_shown(Output.TABLE):
        if role is not None and role not in ROLES:
            raise typer.BadParameter(f"there is no role {role!r}; choose one of {', '.join(ROLES)}")
        if replace and drop_old:
            raise typer.BadParameter("--drop-old comes when all use the new key; give one of --replace, --drop-old")
        if (role or ks) and client is None:
            raise typer.BadParameter("--role and --ks are for a client; name it")
        if (role or ks) and (replace or drop_old):
            raise typer.BadParameter(f"{client} keeps its role and keyspaces; change --role and --ks in clients.toml")
        if client is None:
            _for_the_cluster(folder, replace, drop_old)
        else:
            _for_a_client(folder, client, role or _ROLE, ks or [], replace, drop_old)


def _for_the_cluster(folder: Path, replace: bool, drop_old: bool) -> None:
    from kvbus.security import new_keys
    from kvbus.security.key_files import CLIENTS_FILE, CLUSTER_FILE, FIRST_CLIENT

    where, nodes = shell_word(folder), f"{CLUSTER_FILE} and {CLIENTS_FILE}"
    if drop_old:
        count = new_keys.drop_old_cluster_keys(folder)
        say(f"{count or 'no'} old key{'s' if count > 1 else ''} dropped; copy {where}/{CLUSTER_FILE} to all nodes")
    elif replace:
        new_keys.replace_cluster_key(folder)
        say(f"1. copy {where}/{CLUSTER_FILE} to all nodes, which read it within a second")
        say(f"2. give the clients their files in {where} again: they name both keys")
        say("3. start the nodes anew, one after the other")
        say(f"4. kvbus keygen --drop-old --keys {where}, and copy the files once more")
    else:
        new_keys.make_cluster(folder)
        say(f"copy {nodes} in {where} to each node, and name their folder there: [security] keys")
        say(f"yours is {FIRST_CLIENT}.key: export KVBUS_KEY={where}/{FIRST_CLIENT}.key")
        say(f"a client of its own for each program: kvbus keygen shop --role write --keys {where}")


def _for_a_client(folder: Path, client: str, role: str, keyspaces: list[str], replace: bool, drop_old: bool) -> None:
    from kvbus.security import new_keys
    from kvbus.security.key_files import CLIENTS_FILE

    nodes = f"copy {shell_word(folder / CLIENTS_FILE)} to all nodes, which read it within a second"
    if drop_old:
        count = new_keys.drop_old_client_keys(folder, client)
        say(f"{client}: {count or 'no'} old key{'s' if count > 1 else ''} dropped; {nodes}")
    elif replace:
        path = new_keys.replace_client_key(folder, client)
        say(f"{nodes}; then give {shell_word(path)} to {client}, which may go on with its old key until --drop-old")
    else:
        if role == "admin" and keyspaces:
            raise ConfigError("an admin may use all keyspaces; leave out --ks, or choose another role")
        path = new_keys.add_client(folder, client, role, keyspaces)
        say(f"{shell_word(path)} is for {client}, with the role {role}; {nodes}")
