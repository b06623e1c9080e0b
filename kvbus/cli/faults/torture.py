"""``kvbus torture``: run fault-injection campaigns on simulated clusters."""

import json
import os
import signal
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from pathlib import Path
from time import monotonic
from typing import Annotated, cast

import typer
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from kvbus.cli.options import OutputOption
from kvbus.cli.output import (
    EXIT_ERROR,
    EXIT_INTERRUPTED,
    EXIT_USAGE,
    Output,
    print_json,
    print_stderr,
    report_errors,
    say,
    table,
)
from kvbus.errors import ConfigError
from kvbus.plugins import mode_name, mode_plugin
from kvbus.system.child_process import exclude_cwd_from_child_imports
from kvbus.system.shell_quoting import shell_word
from kvbus.torture.campaign import Campaign, Journal, Row, parse_seeds, prepare, row_of, run_campaign
from kvbus.torture.nemesis import ONLY_CP, THEMES
from kvbus.torture.plan import OVERLOAD, SWARM_THEMES, Plan, canonical, read_plan
from kvbus.torture.run import Result, run_and_save, run_plan
from kvbus.torture.shrink import fails_checker, shrink

_SEEDS = "1-20"
_SHOWN_SEEDS = 10
_MAX_SECONDS = 100_000.0


def torture(
    mode: Annotated[
        str | None, typer.Option(description="The keyspace mode to test. The default is ap.", show_default=False)
    ] = None,
    seeds: Annotated[
        str | None,
        typer.Option(
            description="The seeds to run, such as 1-300 or 4,17,23. The default is 1-20.",
            metavar="SEEDS",
            show_default=False,
        ),
    ] = None,
    nodes: Annotated[
        int | None,
        typer.Option(ge=1, le=100, description="Nodes in each cluster. The default is 5.", show_default=False),
    ] = None,
    seconds: Annotated[float, typer.Option(ge=1.0, description="Virtual seconds of workload per seed.")] = 20.0,
    theme: Annotated[
        str | None,
        typer.Option(
            description='Inject only this group of faults, such as "partitions", "crashes", "lossy network" or '
            '"rebalancing". "overload" sends a spike of load to slow nodes. '
            '"swarm" combines faults from all groups with admin commands. '
            '"liveness" makes one member fail permanently.'
        ),
    ] = None,
    minutes: Annotated[
        float | None, typer.Option(ge=0.0, description="Start no new seeds after this many minutes.")
    ] = None,
    resume: Annotated[
        Path | None,
        typer.Option(description="Record results in this file, and skip the seeds that it already contains."),
    ] = None,
    jobs: Annotated[
        int | None, typer.Option(ge=1, description="The number of worker processes. The default is one per CPU core.")
    ] = None,
    plan: Annotated[
        Path | None, typer.Option(description="Replay a saved plan, such as the plan.json that --save writes.")
    ] = None,
    save: Annotated[
        Path | None,
        typer.Option(
            description="Save the plan, the client history and a readable event log in this directory. "
            "Needs one seed or --plan."
        ),
    ] = None,
    shrink: Annotated[
        bool,
        typer.Option(
            "--shrink", description="Reduce a failing plan to a smaller one that still fails. Needs one seed or --plan."
        ),
    ] = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Simulate clusters under random faults and check the recorded histories.

    Each seed generates a plan, which consists of a workload and a fault schedule. A seed reproduces its run exactly.
    """
    with report_errors(output, unusable=EXIT_USAGE):
        if theme in SWARM_THEMES and (mode is not None or nodes is not None):
            raise ConfigError(f"each {theme} seed chooses its own modes and cluster size; omit --mode and --nodes")
        mode, nodes = "ap" if mode is None else mode_name(mode), nodes or 5
        mode_plugin(mode)
        theme = theme and canonical(theme)
        if theme not in (None, *THEMES, OVERLOAD, *SWARM_THEMES):
            themes = ", ".join([*THEMES, OVERLOAD, *SWARM_THEMES])
            raise ConfigError(f"unknown theme {theme!r}; the themes are {themes}")
        if theme in ONLY_CP and mode != "cp":
            raise ConfigError(
                f"theme {theme!r} needs --mode cp, because in AP mode a lost disk may hold a write's only replica"
            )
        if not seconds <= _MAX_SECONDS:
            raise ConfigError(
                f"--seconds must be at most {_MAX_SECONDS:.0f}; more seeds find more bugs than longer runs"
            )
        if plan is not None and seeds is not None:
            raise ConfigError("--plan and --seeds are mutually exclusive; use only one of them")
        campaign = Campaign(mode=mode, seeds=parse_seeds(seeds or _SEEDS), nodes=nodes, seconds=seconds, theme=theme)
        if resume is not None and (plan is not None or save is not None or shrink):
            raise ConfigError(
                "--resume is for campaigns of many seeds; omit it when you use --plan, --save or --shrink"
            )
        if plan is not None or save is not None or shrink:
            failed = _one_run(campaign, plan, save, shrink, output)
        else:
            failed = _many_runs(campaign, minutes, resume, jobs, output)
    if failed:
        raise typer.Exit(EXIT_ERROR)


def _many_runs(
    campaign: Campaign, minutes: float | None, resume: Path | None, jobs: int | None, output: Output
) -> bool:
    exclude_cwd_from_child_imports()
    started_at = monotonic()
    journal = Journal(resume, campaign) if resume is not None else None
    done = {seed: row for seed, row in journal.done.items() if seed in campaign.seeds} if journal else {}
    rows = list(done.values())

    def should_continue() -> bool:
        return minutes is None or monotonic() - started_at < minutes * 60

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    is_stopped = False
    processes = min(jobs or os.cpu_count() or 1, max(1, len(campaign.seeds) - len(rows)))
    with _progress(len(campaign.seeds)) as advance:
        advance(len(rows), _count_failing(rows))
        try:
            for row in run_campaign(campaign, jobs=processes, done=done, should_continue=should_continue):
                if journal is not None:
                    journal.add(row)
                rows.append(row)
                advance(1, _count_failing(rows))
        except KeyboardInterrupt:
            is_stopped = True
    rows.sort(key=lambda row: cast("int", row["seed"]))
    _show_campaign(campaign, rows, monotonic() - started_at, processes, output)
    if is_stopped:
        print_stderr(f"stopped after {len(rows)} of {len(campaign.seeds)} seeds")
        raise typer.Exit(EXIT_INTERRUPTED)
    if not rows:
        print_stderr("no seed was run; increase --minutes")
    return bool(_count_failing(rows)) or not rows


def _count_failing(rows: list[Row]) -> int:
    return sum(1 for row in rows if row["failed"])


@contextmanager
def _progress(total: int) -> Generator[Callable[[int, int], None]]:
    """Show a progress bar if standard error is a terminal, and yield ``advance(seeds, failing)`` to update it."""
    screen = Console(stderr=True)
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=screen, transient=True, disable=not screen.is_terminal) as bar:
        task = bar.add_task("seeds", total=total)

        def advance(seeds: int, failing: int) -> None:
            bar.update(task, advance=seeds, description=f"seeds, {failing} failing" if failing else "seeds")

        yield advance


def _show_campaign(campaign: Campaign, rows: list[Row], seconds: float, processes: int, output: Output) -> None:
    virtual = sum(cast("float", row["virtual_seconds"]) for row in rows)
    if output is Output.JSON:
        # No mode is exempt from a checker, but scripts may still read "gaps".
        print_json({
            **campaign.settings(), "gaps": {}, "asked_seeds": len(campaign.seeds),
            "virtual_seconds": virtual, "real_seconds": round(seconds, 3), "processes": processes, "seeds": rows,
        })  # fmt: skip
        return
    _show_verdicts(rows)
    if len(rows) < len(campaign.seeds):
        say(f"\n{len(rows)} of {len(campaign.seeds)} seeds; use --resume FILE to make a campaign resumable")
    say(f"\n{virtual:,.0f} virtual seconds in {seconds:,.1f} s on {processes} process{'' if processes == 1 else 'es'}")
    failing = [row for row in rows if row["failed"]]
    for row in failing[:_SHOWN_SEEDS]:
        checkers = ", ".join(cast("list[str]", row["failed"]))
        mode = "" if campaign.is_swarm else f" --mode {campaign.mode}"
        command = f"kvbus torture{mode} --seeds {row['seed']}{_reproduction_options(campaign)} --shrink --save DIR"
        say(f"seed {row['seed']} ({row['theme']}) failed {checkers}; shrink it with: {command}")
    if len(failing) > _SHOWN_SEEDS:
        say(f"… and {len(failing) - _SHOWN_SEEDS} more failing seeds; -o json lists all of them")


def _reproduction_options(campaign: Campaign) -> str:
    """Return the non-default options that are needed to reproduce a seed's run."""
    options = "" if campaign.nodes == 5 else f" --nodes {campaign.nodes}"
    options += "" if campaign.seconds == 20.0 else f" --seconds {campaign.seconds:g}"
    return options + (f" --theme {shell_word(campaign.theme)}" if campaign.theme else "")


def _show_verdicts(rows: list[Row]) -> None:
    """Print one row per checker, with the numbers of seeds that passed and failed and the first failure's reason."""
    by_checker: dict[str, list[tuple[Row, Mapping[str, object]]]] = {}
    for row in rows:
        for checker, verdict in cast("Mapping[str, Mapping[str, object]]", row["verdicts"]).items():
            # Skip a checker that had nothing to check, such as replica convergence in a single-node cluster.
            if verdict["judged"] or verdict["ok"] is not None:
                by_checker.setdefault(checker, []).append((row, verdict))
    lines: list[list[str]] = []
    for checker, verdicts in by_checker.items():
        failures = [(row, verdict) for row, verdict in verdicts if verdict["ok"] is not True]
        checked = sum(cast("int", verdict["judged"]) for _, verdict in verdicts)
        word = "FAILED" if failures else "passed"
        reason = f"seed {failures[0][0]['seed']}: {failures[0][1]['reason']}" if failures else ""
        lines.append([checker, word, str(len(verdicts) - len(failures)), str(len(failures)), str(checked), reason])
    table(["checker", "verdict", "passed", "failed", "checked", "reason"], lines, wrapped=["reason"])


def _one_run(campaign: Campaign, plan: Path | None, save: Path | None, shrinks: bool, output: Output) -> bool:
    if plan is None and len(campaign.seeds) != 1:
        raise ConfigError("--save and --shrink need a single run; use one seed (--seeds 17) or --plan FILE")
    prepare()
    chosen = campaign.plan(campaign.seeds[0]) if plan is None else _read_plan(plan)
    if shrinks:
        chosen = _shrink_plan(chosen)
    result, files = run_and_save(chosen, save)
    _show_run(result, files, output)
    return bool(result.failed())


def _read_plan(path: Path) -> Plan:
    try:
        return read_plan(path.read_bytes().decode(errors="replace"))
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from error
    except OSError as error:
        raise ConfigError(f"{path} cannot be read ({error.strerror}); pass a plan written by --save") from error


def _shrink_plan(plan: Plan) -> Plan:
    """Reduce a plan to a smaller plan that fails the first checker that the original fails."""
    failures = run_plan(plan).failed()
    if not failures:
        print_stderr("nothing failed, so there is nothing to shrink")
        return plan
    checker = failures[0].checker
    shorter, tries = shrink(plan, fails_checker(checker))
    print_stderr(
        f"{checker} still fails with {len(shorter.faults)} of {len(plan.faults)} faults in {shorter.seconds:g} of "
        f"{plan.seconds:g} s ({tries} runs)"
    )
    return shorter


def _show_run(result: Result, files: list[Path], output: Output) -> None:
    row = row_of(result)
    if output is Output.JSON:
        plan = json.loads(result.plan.to_json())
        print_json({"plan": plan, "files": [str(file) for file in files], "seeds": [row]})
        return
    _show_verdicts([row])
    for verdict in result.failed():
        for line in verdict.details:
            say(f"{verdict.checker}: {line}")
    say(f"\ntrace {result.trace_hash}, {result.virtual_seconds:g} virtual seconds, {result.operations} operations")
    for file in files:
        say(f"wrote {file}")
