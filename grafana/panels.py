"""Builders for the panels of all dashboards, and the expansion of abbreviated PromQL expressions."""

import re
from collections.abc import Mapping

from grafana_foundation_sdk.builders import common, dashboard, prometheus, stat, statetimeline, timeseries
from grafana_foundation_sdk.models import common as looks
from grafana_foundation_sdk.models import dashboard as model

PROMETHEUS = model.DataSourceRef(type_val="prometheus", uid="${datasource}")
# Select the data source from provisioning/datasources by default. Its name is also its uid.
_DATA_SOURCE = model.VariableOption(selected=True, text="kvbus", value="kvbus")
# Without a namespace label, the variable is empty, which matches the missing label.
_IN_NAMESPACE = 'job=~"$job", namespace=~"$namespace"'
_CHOSEN = f'{_IN_NAMESPACE}, instance=~"$instance"'
# kvbus autoscale is not a node, so its metrics are selected by their cluster label. It may have its own job, so
# the panels show one series for each job.
_OF_AUTOSCALE = 'namespace=~"$namespace|", cluster="$cluster"'
_NEUTRAL = "text"
_METRIC = re.compile(r"\b(kvbus_\w+)(?:\{([^}]*)\})?")


def expression(short: str) -> str:
    """Restrict an expression to the selected jobs and instances, and expand ``[rate]`` to Grafana's rate interval."""

    def chosen(found: re.Match[str]) -> str:
        which = _OF_AUTOSCALE if found[1].startswith("kvbus_autoscale_") else _CHOSEN
        return f"{found[1]}{{{', '.join(filter(None, (found[2], which)))}}}"

    return _METRIC.sub(chosen, short).replace("[rate]", "[$__rate_interval]")


def quantile(share: float, metric: str, by: str = "") -> str:
    """Return the expression for a histogram quantile, such as 0.99, grouped by the label ``by``."""
    by = f"{by}, " if by else ""
    name, brace, labels = metric.partition("{")
    return f"histogram_quantile({share:g}, sum by ({by}le) (rate({name}_bucket{brace}{labels}[rate])))"


def quantiles(metric: str) -> dict[str, str]:
    """Return expressions for p50, p95 and p99 of a histogram."""
    return {f"p{share * 100:g}": quantile(share, metric) for share in (0.5, 0.95, 0.99)}


def graph(
    title: str,
    description: str,
    queries: Mapping[str, str],
    *,
    unit: str = "short",
    width: int = 12,
    stacked: bool = False,
) -> timeseries.Panel:
    """Build a time series panel. ``queries`` maps each legend, which may use labels like ``{{op}}``, to a query."""
    panel = (
        timeseries.Panel()
        .line_width(1)
        .fill_opacity(40 if stacked else 0)
        # A short burst is a single point in a long time range. With "never", Grafana would not draw it.
        .show_points(looks.VisibilityMode.AUTO)
        .stacking(common.StackingConfig().mode(looks.StackingMode.NORMAL if stacked else looks.StackingMode.NONE))
        .legend(
            common.VizLegendOptions()
            .display_mode(looks.LegendDisplayMode.LIST)
            .placement(looks.LegendPlacement.BOTTOM)
            .show_legend(True)
        )
        .tooltip(common.VizTooltipOptions().mode(looks.TooltipDisplayMode.MULTI).sort(looks.SortOrder.DESCENDING))
        .min(0)
    )
    return _finish(panel, title, description, queries, unit, width, 8)


def number(
    title: str,
    description: str,
    query: str,
    *,
    unit: str = "short",
    width: int = 4,
    warn: float | None = None,
    alarm: float | None = None,
) -> stat.Panel:
    """Build a panel that shows the current value. It turns yellow at ``warn`` and red at ``alarm``.

    While no node responds, the panel has no value, because a rate would outlast the nodes by its whole interval.
    """
    # Green means "healthy", so a value without limits is blue.
    colors = {0.0: "blue" if warn is None and alarm is None else "green", warn: "yellow", alarm: "red"}
    return _stat(title, description, f"({query}) and on () kvbus_build_info", unit, width, colors)


def nodes_up() -> stat.Panel:
    """Build the panel that counts the nodes. It is the only one that has a value while no node responds."""
    description = "Nodes that respond to Prometheus scrapes."
    return _stat("Nodes up", description, "count(kvbus_build_info) or vector(0)", "short", 4, {0: "red", 1: "blue"})


def _stat(
    title: str, description: str, query: str, unit: str, width: int, colors: Mapping[float | None, str]
) -> stat.Panel:
    # Grafana draws "No data" in the colour of the base step.
    steps = [model.Threshold(value=None, color=_NEUTRAL)]
    steps += [model.Threshold(value=value, color=color) for value, color in colors.items() if value is not None]
    panel = (
        stat.Panel()
        .reduce_options(common.ReduceDataOptions().calcs(["last"]))
        .color_mode(looks.BigValueColorMode.VALUE)
        .graph_mode(looks.BigValueGraphMode.NONE)
        .thresholds(dashboard.ThresholdsConfig().mode(model.ThresholdsMode.ABSOLUTE).steps(steps))
        .color_scheme(dashboard.FieldColor().mode(model.FieldColorModeId.THRESHOLDS))
    )
    return _finish(panel, title, description, {title: query}, unit, width, 4)


def states(title: str, description: str, queries: Mapping[str, str], **colors: str) -> statetimeline.Panel:
    """Build a state timeline with one bar per series. ``colors`` gives the name and colour of states 0, 1, …."""
    options = {
        str(value): model.ValueMappingResult(text=text, color=color, index=value)
        for value, (text, color) in enumerate(colors.items())
    }
    panel = (
        statetimeline.Panel()
        .mappings([model.ValueMap(options=options)])
        .show_value(looks.VisibilityMode.AUTO)
        .row_height(0.8)
        .fill_opacity(80)
        .line_width(0)
        .merge_values(True)
        # With thresholds, Grafana shows their numbers instead of the texts.
        .color_scheme(dashboard.FieldColor().mode(model.FieldColorModeId.FIXED))
        .legend(
            common.VizLegendOptions()
            .display_mode(looks.LegendDisplayMode.LIST)
            .placement(looks.LegendPlacement.BOTTOM)
            .show_legend(False)
        )
    )
    return _finish(panel, title, description, queries, "short", 12, 8)


def board(
    uid: str, title: str, description: str, *panels: timeseries.Panel | stat.Panel | statetimeline.Panel
) -> model.Dashboard:
    """Build a dashboard from panels, row by row, with template variables and links to the other dashboards."""
    made = (
        dashboard.Dashboard(f"kvbus / {title}")
        .uid(f"kvbus-{uid}")
        .description(description)
        .tags(["kvbus"])
        .timezone("browser")
        .time("now-1h", "now")
        .refresh("30s")
        .tooltip(model.DashboardCursorSync.CROSSHAIR)
        .link(
            dashboard.DashboardLink("kvbus")
            .type(model.DashboardLinkType.DASHBOARDS)
            .tags(["kvbus"])
            .include_vars(True)
            .keep_time(True)
        )
        .with_variable(
            dashboard.DatasourceVariable("datasource").label("Data source").type("prometheus").current(_DATA_SOURCE)
        )
        # Sums and member names are meaningful only within one cluster, so "All" selects the instances of one cluster.
        # Grafana selects the first job. If several jobs scrape one cluster, the user can add the others.
        .with_variable(_variable("job", "Job", "label_values(kvbus_build_info, job)").multi(True))
        .with_variable(_variable("namespace", "Namespace", 'label_values(kvbus_build_info{job=~"$job"}, namespace)'))
        .with_variable(_variable("cluster", "Cluster", f"label_values(kvbus_build_info{{{_IN_NAMESPACE}}}, cluster)"))
        .with_variable(
            _choice(
                "instance",
                "Instance",
                f'label_values(kvbus_build_info{{{_IN_NAMESPACE}, cluster="$cluster"}}, instance)',
            )
        )
    )
    for index, panel in enumerate(panels, 1):
        made.with_panel(panel.id(index))
    whole = made.build()
    whole.schema_version = 36  # Grafana 11 to 13 can read this version.
    return whole


def _finish[Panel: (timeseries.Panel, stat.Panel, statetimeline.Panel)](
    panel: Panel, title: str, description: str, queries: Mapping[str, str], unit: str, width: int, height: int
) -> Panel:
    for letter, (legend, query) in zip("ABCDEFGH", queries.items(), strict=False):
        made = prometheus.Dataquery().expr(expression(query)).legend_format(legend).ref_id(letter)
        # A range query would keep showing the last value of a series that has ended.
        made = made.instant() if isinstance(panel, stat.Panel) else made.range()
        panel.with_target(made.datasource(PROMETHEUS))
    return panel.title(title).description(description).unit(unit).datasource(PROMETHEUS).span(width).height(height)


def _variable(name: str, label: str, query: str) -> dashboard.QueryVariable:
    return (
        dashboard.QueryVariable(name)
        .label(label)
        .datasource(PROMETHEUS)
        .query(query)
        .refresh(model.VariableRefresh.ON_TIME_RANGE_CHANGED)
        .sort(model.VariableSort.ALPHABETICAL_ASC)
    )


def _choice(name: str, label: str, query: str) -> dashboard.QueryVariable:
    """Build a variable that allows several values or "All"."""
    everything = model.VariableOption(selected=True, text="All", value="$__all")
    return _variable(name, label, query).multi(True).include_all(True).current(everything)
