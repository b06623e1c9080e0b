"""``kvbus node`` and ``kvbus check-config``: run a node or validate its configuration file."""

import gc
import os
import signal
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, cast

import typer

from kvbus.cli.options import OutputOption
from kvbus.cli.output import Output, print_json, print_stderr, report_errors, say

ConfigOption = Annotated[
    Path, typer.Option("--config", description="The node's TOML configuration file.", show_default=False)
]


def node(config: ConfigOption) -> None:
    """Run one node in the foreground.

    On SIGTERM, the node finishes the requests in flight and exits.
    """
    # Until the node serves requests, it has no work to finish and can exit at once. Explicit handlers are needed
    # because the default signal actions do not stop PID 1 in a container.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda number, frame: os._exit(0))
    from kvbus.config.loader import load_config
    from kvbus.local.process import LOG_VARIABLE
    from kvbus.system.child_process import exclude_cwd_from_child_imports

    exclude_cwd_from_child_imports()
    with report_errors(Output.TABLE):
        # The node must outlive its working directory, without which no worker process could start. The settings have
        # absolute paths, but a path with ".." would still lead through that directory.
        settings = load_config(config.parent.resolve() / config.name if ".." in config.parts else config, os.environ)
        log_file = os.path.abspath(os.environ[LOG_VARIABLE]) if os.environ.get(LOG_VARIABLE) else None
        from kvbus.runtime.server import run_node

        # The collection before the node serves need not examine the imported modules.
        gc.freeze()
        os.chdir("/")
        # This covers the files that an engine's library creates.
        os.umask(0o077)
        code = run_node(settings, log_file)
    raise typer.Exit(code)


def check_config(config: ConfigOption, output: OutputOption = Output.TABLE) -> None:
    """Validate a configuration file and print it with the defaults filled in."""
    import tomli_w

    from kvbus.config.founding import find_founding_problem
    from kvbus.config.loader import load_config
    from kvbus.config.warnings import config_warnings
    from kvbus.errors import ConfigError
    from kvbus.ports.disk import NEW_CLUSTER_NAME
    from kvbus.security.key_files import client_grants, cluster_keys

    with report_errors(output):
        settings = load_config(config, os.environ)
        if settings.keys:
            cluster_keys(Path(settings.keys))
            client_grants(Path(settings.keys))
        # The caller may lack the permission to read the data directory. The node repeats this check.
        if os.access(Path(settings.data_dir, NEW_CLUSTER_NAME), os.F_OK) and (
            problem := find_founding_problem(settings)
        ):
            raise ConfigError(problem)
        effective = settings.effective()
        if output is Output.JSON:
            print_json(cast("Mapping[str, object]", effective))
        else:
            say(f"# {config} is valid. These are its settings, including the defaults:\n")
            say(tomli_w.dumps(effective).rstrip())
    for warning in config_warnings(settings):
        print_stderr(f"kvbus: {warning}")
