"""The complete ``kvbus cluster`` group. It adds ``cluster add``, whose module builds on the other subcommands."""

from kvbus.cli.cluster.local import app
from kvbus.cli.cluster.members import add

__all__ = ["app"]

app.command()(add)
