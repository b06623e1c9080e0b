"""``kvbus gateway``: serve the Redis protocol and HTTP."""

from asyncio import Event
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from kvbus.cli.cluster_options import FROM_ENVIRONMENT, ClusterOptions
from kvbus.cli.connection import addresses, expected_members, key_for
from kvbus.cli.output import Output, report_errors, say
from kvbus.gateway.server import run_until_signal, running
from kvbus.gateway.settings import REDIS_DEADLINE_MS, REDIS_MAX_CLIENTS, Address, Settings, parse_databases
from kvbus.runtime.logs import configure_logs
from kvbus.runtime.open_files import raise_open_files_limit

_SECURITY = "Security"


class RoutingChoice(StrEnum):
    """The values of ``--routing``."""

    TOPOLOGY = "topology"
    DIRECT = "direct"


def gateway(
    redis: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", description="Serve Redis clients, for example at 127.0.0.1:6379.")
    ] = None,
    http: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", description="Serve HTTP and metrics, for example at 127.0.0.1:8080."),
    ] = None,
    db: Annotated[
        list[str] | None,
        typer.Option(metavar="NUMBER=KEYSPACE", description="Keyspace of a Redis database (repeatable). 0 is default."),
    ] = None,
    create: Annotated[
        bool,
        typer.Option("--create", description="Create each missing keyspace of --db so that it serves every command."),
    ] = False,
    redis_deadline_ms: Annotated[
        int | None,
        typer.Option(
            metavar="MS", ge=500, le=60_000, description="Time after which a Redis command fails. The default is 4500."
        ),
    ] = None,
    redis_max_clients: Annotated[
        int | None,
        typer.Option(metavar="N", ge=1, description="Maximum number of Redis connections. The default is 10000."),
    ] = None,
    allow_flush: Annotated[
        bool, typer.Option("--allow-flush", description="Let Redis clients delete all keys with FLUSHDB and FLUSHALL.")
    ] = False,
    no_scripts: Annotated[
        bool, typer.Option("--no-scripts", description="Refuse Lua scripts from Redis clients.")
    ] = False,
    users: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", description="TOML file that maps passwords to credentials.", rich_help_panel=_SECURITY
        ),
    ] = None,
    tls_cert: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", description="Certificate chain (PEM) for both listeners.", rich_help_panel=_SECURITY
        ),
    ] = None,
    tls_key: Annotated[
        Path | None,
        typer.Option(metavar="FILE", description="Private key (PEM) of the certificate.", rich_help_panel=_SECURITY),
    ] = None,
    allow_host: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            description="Host name that HTTP clients may use without --users.",
            rich_help_panel=_SECURITY,
        ),
    ] = None,
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure",
            description="Allow a non-loopback address without TLS or passwords.",
            rich_help_panel=_SECURITY,
        ),
    ] = False,
    routing: Annotated[
        RoutingChoice,
        typer.Option(
            description="Send each request to a replica (topology), or to the first reachable node given (direct)."
        ),
    ] = RoutingChoice.TOPOLOGY,
    cluster: ClusterOptions = FROM_ENVIRONMENT,
) -> None:
    """Serve a cluster to Redis clients and over HTTP.

    The gateway stores nothing, so you can run one next to each application. It runs until SIGTERM or Ctrl-C.
    """
    redis_options = {
        "--db": db,
        "--create": create,
        "--redis-deadline-ms": redis_deadline_ms,
        "--redis-max-clients": redis_max_clients,
        "--allow-flush": allow_flush,
        "--no-scripts": no_scripts,
    }
    for option, given in redis_options.items():
        if given and redis is None:
            raise typer.BadParameter(f"{option} applies only to Redis clients; add --redis 127.0.0.1:6379, or omit it")

    async def serve(stop: Event) -> None:
        async with running(settings) as listeners:
            for protocol, address in listeners.items():
                say(f"Listening on {protocol}{'s' if tls_cert else ''}://{address}")
            await stop.wait()

    with report_errors(Output.TABLE):
        settings = Settings(
            nodes=addresses(cluster),
            redis=None if redis is None else Address.parse(redis, "--redis"),
            http=None if http is None else Address.parse(http, "--http"),
            databases=parse_databases(db or ()),
            redis_deadline_ms=redis_deadline_ms or REDIS_DEADLINE_MS,
            redis_max_clients=redis_max_clients or REDIS_MAX_CLIENTS,
            create=create,
            allow_flush=allow_flush,
            scripts=not no_scripts,
            key=key_for(cluster),
            users=users,
            tls_cert=tls_cert,
            tls_key=tls_key,
            insecure=insecure,
            hosts=[name.strip().lower().removesuffix(".") for name in allow_host or ()],
            expected=expected_members(cluster),
            routing="direct" if routing is RoutingChoice.DIRECT else "topology",
            failure_timeout_ms=cluster.failure_timeout_ms(),
        )
        raise_open_files_limit()
        configure_logs("gateway")
        run_until_signal(serve)
