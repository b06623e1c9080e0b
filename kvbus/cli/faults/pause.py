"""``kvbus pause`` and ``kvbus resume``: suspend and resume the process of a local node."""

from kvbus.cli.cluster.local import FolderOption, NameArgument, print_node_result
from kvbus.cli.connection import listens
from kvbus.cli.options import OutputOption
from kvbus.cli.output import Output, report_errors
from kvbus.errors import ConfigError
from kvbus.local.folder import ClusterFolder, LocalNode
from kvbus.system.shell_quoting import shell_word


def pause(name: NameArgument, folder: FolderOption, output: OutputOption = Output.TABLE) -> None:
    """Suspend a node of a local cluster with SIGSTOP, to simulate a machine that freezes."""
    with report_errors(output):
        cluster_folder = ClusterFolder(folder)
        node = _running(cluster_folder, name)
        resume = f"kvbus resume {name} --dir {shell_word(folder)}"
        message = f"{name} is already paused" if node.is_paused() else f"paused {name}; resume it with: {resume}"
        node.pause()
        print_node_result(cluster_folder, name, message, output)


def resume(name: NameArgument, folder: FolderOption, output: OutputOption = Output.TABLE) -> None:
    """Resume a paused node with SIGCONT. This also ends "kvbus fault hang"."""
    with report_errors(output):
        cluster_folder = ClusterFolder(folder)
        node = _running(cluster_folder, name)
        message = f"resumed {name}" if node.is_paused() else f"{name} was not paused"
        node.resume()
        print_node_result(cluster_folder, name, message, output)


def _running(cluster_folder: ClusterFolder, name: str) -> LocalNode:
    node = cluster_folder.node(name)
    if not node.is_running() and listens(node.client):
        raise ConfigError(
            f"{node.client} belongs to a process that kvbus cluster has not started, such as kvbus node; "
            "pause and resume that process with kill -STOP and kill -CONT"
        )
    if not node.is_running():
        raise ConfigError(
            f"{name} is not running; "
            f"start it with: kvbus cluster start {name} --dir {shell_word(cluster_folder.folder)}"
        )
    return node
