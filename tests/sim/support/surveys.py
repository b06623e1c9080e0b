"""The view that ``kvbus status`` and ``kvbus check`` have of a simulated cluster."""

from kvbus.cli.connection import node_views
from kvbus.cli.status.survey import NodeReport, combine_reports
from tests.sim.support.node_requests import ask


def survey_of(world):
    reports = {}
    for name in world.names:
        topology = ask(world, name, "topology")
        hello, stats = ask(world, name, "hello", v=1), ask(world, name, "stats")["stats"]
        reports[name] = NodeReport(hello, topology, stats, node_views(topology, name))
    asked = "n2" if "n2" in reports else "n1"
    return combine_reports(asked, reports[asked], reports)


def led_by(world, name):
    return world.processes[name].node.modes["cp"].status()["leaders"]
