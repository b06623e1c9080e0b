"""``kvbus keygen``: create and rotate the credentials of a cluster and its clients."""

import os
from pathlib import Path
from typing import Annotated

import typer

from kvbus.cli.cluster_options import FROM_ENVIRONMENT
from kvbus.cli.output import Output, report_errors, say
from kvbus.core.authorization import ROLES
from kvbus.errors import ConfigError
from kvbus.local.folder import ClusterFolder
from kvbus.security import new_keys
from kvbus.security.key_files import CLIENTS_FILE, CLUSTER_FILE, FIRST_CLIENT
from kvbus.system.paths import exists
from kvbus.system.shell_quoting import shell_word

_ROLE = "write"
_DEFAULT_FOLDER = Path("keys")
ClientArgument = Annotated[
    str | None,
    typer.Argument(metavar="[CLIENT]", description="Client to create a key for. Omit it to create the cluster's keys."),
]
KeysOption = Annotated[
    Path,
    typer.Option(
        "--keys",
        metavar="DIR",
        description="Directory that holds the cluster's credentials. KVBUS_DIR's are the fallback.",
    ),
]
RoleOption = Annotated[
    str | None, typer.Option("--role", description=f"The client's role: {', '.join(ROLES)}.", show_default=_ROLE)
]
SpacesOption = Annotated[
    list[str] | None,
    typer.Option(
        "--ks", "--keyspace", metavar="KEYSPACE", description="Restrict the client to this keyspace. Can be repeated."
    ),
]
ReplaceOption = Annotated[
    bool, typer.Option("--replace", description="Rotate the key. The old key stays valid until you use --drop-old.")
]
DropOption = Annotated[bool, typer.Option("--drop-old", description="Revoke all keys except the newest.")]


def keygen(
    context: typer.Context,
    client: ClientArgument = None,
    folder: KeysOption = _DEFAULT_FOLDER,
    role: RoleOption = None,
    ks: SpacesOption = None,
    replace: ReplaceOption = False,
    drop_old: DropOption = False,
) -> None:
    """Create or rotate the credentials of a secured cluster or of one of its clients."""
    with report_errors(Output.TABLE):
        if role is not None and role not in ROLES:
            raise typer.BadParameter(f"there is no role {role!r}; choose one of {', '.join(ROLES)}")
        if replace and drop_old:
            raise typer.BadParameter(
                "--replace and --drop-old cannot be combined; run --drop-old once the new key is in use everywhere"
            )
        if (role or ks) and client is None:
            raise typer.BadParameter("--role and --ks apply only to a client; give the client's name")
        if (role or ks) and (replace or drop_old):
            raise typer.BadParameter(
                f"{client} keeps its role and keyspaces during key rotation; edit clients.toml to change them"
            )
        if client is None:
            _for_the_cluster(folder, replace, drop_old)
        else:
            is_default = getattr(context.get_parameter_source("folder"), "name", "") == "DEFAULT"
            _for_a_client(
                _existing_keys() if is_default else folder, client, role or _ROLE, ks or [], replace, drop_old
            )


def _existing_keys() -> Path:
    """Return the default directory if it has credentials, and otherwise those of the local cluster in ``KVBUS_DIR``."""
    if exists(_DEFAULT_FOLDER / CLIENTS_FILE):
        return _DEFAULT_FOLDER
    local = FROM_ENVIRONMENT.local_folder()
    if local is not None and ClusterFolder(local).exists() and (key := ClusterFolder(local).client_key(os.environ)):
        return Path(key).parent
    raise ConfigError(
        f"there is no file {_DEFAULT_FOLDER / CLIENTS_FILE}; name the directory of your cluster's credentials with "
        "--keys, or run kvbus keygen without a client to create those of a new cluster"
    )


def _for_the_cluster(folder: Path, replace: bool, drop_old: bool) -> None:
    where, nodes = shell_word(folder), f"{CLUSTER_FILE} and {CLIENTS_FILE}"
    if drop_old:
        count = new_keys.drop_old_cluster_keys(folder)
        say(f"{count or 'no'} old key{'s' if count > 1 else ''} dropped; copy {where}/{CLUSTER_FILE} to all nodes")
    elif replace:
        new_keys.replace_cluster_key(folder)
        say(f"1. copy {where}/{CLUSTER_FILE} to all nodes, which read it within a second")
        say(f"2. redistribute the client files in {where}, which now list both cluster keys")
        say("3. restart the nodes one at a time")
        say(f"4. run kvbus keygen --drop-old --keys {where}, and copy the files again")
    else:
        new_keys.make_cluster(folder)
        say(f"copy {nodes} in {where} to each node, and set [security] keys to their directory")
        say(f"your credentials file is {FIRST_CLIENT}.key: export KVBUS_KEY={where}/{FIRST_CLIENT}.key")
        say(f"create a separate client for each application: kvbus keygen shop --role write --keys {where}")


def _for_a_client(folder: Path, client: str, role: str, keyspaces: list[str], replace: bool, drop_old: bool) -> None:
    nodes = f"copy {shell_word(folder / CLIENTS_FILE)} to all nodes, which read it within a second"
    if drop_old:
        count = new_keys.drop_old_client_keys(folder, client)
        say(f"{client}: {count or 'no'} old key{'s' if count > 1 else ''} dropped; {nodes}")
    elif replace:
        path = new_keys.replace_client_key(folder, client)
        say(f"{nodes}; then give {shell_word(path)} to {client}, which can keep using its old key until --drop-old")
    else:
        if role == "admin" and keyspaces:
            raise ConfigError("an admin can access all keyspaces; omit --ks, or choose another role")
        path = new_keys.add_client(folder, client, role, keyspaces)
        say(f"{shell_word(path)} is for {client}, with the role {role}; {nodes}")
