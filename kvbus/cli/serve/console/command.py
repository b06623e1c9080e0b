"""``kvbus ui``: serve the web console."""

import secrets
from asyncio import Event
from typing import Annotated

import typer

from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import connected
from kvbus.cli.output import Output, print_stderr, report_errors, say
from kvbus.cli.serve.console.server import serve_console
from kvbus.cli.status.monitor import Monitor
from kvbus.errors import ConfigError
from kvbus.gateway import listeners
from kvbus.gateway.server import run_until_signal
from kvbus.gateway.settings import Address

_POLL_DEADLINE_MS = 2000
_TOKEN_BYTES = 24


def ui(
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", description="Address to serve the console at.")
    ] = "127.0.0.1:7480",
    insecure: Annotated[
        bool, typer.Option("--insecure", description="Allow a non-loopback address, although traffic is not encrypted.")
    ] = False,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
) -> None:
    """Serve a web console that shows the cluster, edits data and injects network partitions.

    The printed URL contains a token. Anyone who has it can act with your credentials until you press Ctrl-C.
    """
    token = secrets.token_urlsafe(_TOKEN_BYTES)

    async def serve(stop: Event) -> None:
        async with monitor, serve_console(monitor, listener, token):
            say(f"http://{listeners.bound_address(listener)}/#token={token}")
            print_stderr(f"Open this URL to use the console of {monitor.cluster}. Press Ctrl-C to stop it.")
            await stop.wait()

    with report_errors(Output.TABLE):
        address = Address.parse(listen, "--listen")
        if not (address.is_loopback or insecure):
            raise ConfigError(
                f"--listen {address} would send the token and your data unencrypted to other machines; "
                "use an SSH tunnel to a loopback address, or accept the risk with --insecure"
            )
        with connected(cluster) as connection:
            monitor = Monitor(connection, _POLL_DEADLINE_MS)
        with listeners.listen(address, "--listen") as listener:
            run_until_signal(serve)
