"""``kvbus check-history``: check a recorded history. Source: docs/reference/histories.md, "The command"."""

import sys
from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

from kvbus.cli.options import OutputOption
from kvbus.cli.output import EXIT_ERROR, EXIT_USAGE, Output, print_json, print_stderr, say, table
from kvbus.errors import HistoryError
from kvbus.testing import (
    History,
    Verdict,
    availability,
    convergence,
    growing_revisions,
    linearizability,
    lost_writes,
    parsed_history,
)
from kvbus.testing.history import REGISTER_KINDS, SET_KINDS
from kvbus.testing.linearizability import DEFAULT_BUDGET
from kvbus.testing.wording import counted

_VERDICT_LABELS = {True: "passes", False: "FAILS", None: "undecided"}


class Model(StrEnum):
    """The data model that the operations of a history act on."""

    REGISTER = "register"
    SET = "set"


_KINDS = {Model.REGISTER: REGISTER_KINDS, Model.SET: SET_KINDS}


class Row(NamedTuple):
    """A checker's verdict. If ``decides`` is false, the verdict is informational and cannot fail the history."""

    verdict: Verdict
    decides: bool


def check_history(
    file: Annotated[str, typer.Argument(metavar="FILE", description="A recorded history, or - for standard input.")],
    model: Annotated[
        Model,
        typer.Option(
            "--model",
            description="The data model: register (put, get, delete, cas) or set (add, remove, read).",
            show_default=False,
        ),
    ],
    budget: Annotated[
        int | None,
        typer.Option("--budget", ge=1, description="The maximum number of states to search. The default is 500,000."),
    ] = None,
    output: OutputOption = Output.TABLE,
) -> None:
    """Check a recorded history for incorrect replies and lost writes.

    A history is a file of JSON lines, with times in seconds:

      {"kvbus_history": 1}
      {"client": 1, "op": "put", "key": "cart", "value": "beer", "start": 0.1, "end": 0.2, "outcome": "ok"}
      {"client": 2, "op": "get", "key": "cart", "found": ["beer"], "start": 0.3, "end": 0.4, "outcome": "ok"}

    Exits with status 0 if the history passes, and with status 1 if it fails or the result is undecided.
    """
    try:
        history = _read(file, model)
    except (HistoryError, OSError) as error:
        _report_bad_input(file, error, output)
        raise typer.Exit(EXIT_USAGE) from error
    unchecked = sum(1 for each in history.operations if each.op not in _KINDS[model])
    rows = _run_checkers(history, model, budget)
    passes = all(row.verdict.passed for row in rows if row.decides)
    if output is Output.JSON:
        _print_json(history, model, rows, passes, unchecked)
    else:
        _print_table(history, model, rows, passes)
        if unchecked:
            print_stderr(
                f"{unchecked} operations belong to the other model and were skipped; check them with its --model"
            )
    if not passes:
        raise typer.Exit(EXIT_ERROR)


def _read(file: str, model: Model) -> History:
    history = parsed_history(sys.stdin.buffer.read() if file == "-" else Path(file).read_bytes())
    if not history.operations:
        raise HistoryError("the history has a header but no operations; record the clients' requests and replies")
    if not any(each.op in _KINDS[model] for each in history.operations):
        other = Model.SET if model is Model.REGISTER else Model.REGISTER
        raise HistoryError(f"the history has no operation of type {', '.join(_KINDS[model])}; try --model {other}")
    return history


def _report_bad_input(file: str, error: HistoryError | OSError, output: Output) -> None:
    message = f"{'standard input' if file == '-' else file}: {error}"
    if isinstance(error, OSError):
        message = f"{file} cannot be read: {error.strerror}; pass the path of a recorded history"
    if output is Output.JSON:
        print_json({"error": {"code": "history", "message": message, "definite": True}})
    else:
        print_stderr(f"kvbus: {message}")


def _run_checkers(history: History, model: Model, budget: int | None) -> list[Row]:
    if model is Model.REGISTER:
        first, second = linearizability(history, budget=budget or DEFAULT_BUDGET), growing_revisions(history)
    else:
        first, second = lost_writes(history), convergence(history)
    # The second checker affects the result only if it had something to check. It has nothing to check if the store
    # reports no revisions (register model), or if the history lacks reads from two replicas (set model).
    return [Row(first, True), Row(second, second.judged > 0), Row(availability(history), False)]


def _print_json(history: History, model: Model, rows: Sequence[Row], passes: bool, unchecked: int) -> None:
    print_json(
        {
            "model": model.value,
            "header": history.header,
            "operations": len(history.operations),
            "keys": _key_count(history),
            "not_judged": unchecked,
            "passes": passes,
            "verdicts": [
                {
                    "checker": verdict.checker,
                    "ok": verdict.ok,
                    "decides": decides,
                    "reason": verdict.reason,
                    "judged": verdict.judged,
                    "counters": dict(verdict.counters),
                    "details": list(verdict.details),
                }
                for verdict, decides in rows
            ],
        }
    )


def _print_table(history: History, model: Model, rows: Sequence[Row], passes: bool) -> None:
    say(f"{counted(len(history.operations), 'operation')} on {counted(_key_count(history), 'key')}, model {model}\n")
    table(
        ["checker", "verdict", "checked", "reason"],
        [[row.verdict.checker, _verdict_label(row), str(row.verdict.judged), row.verdict.reason] for row in rows],
        wrapped=["reason"],
    )
    for verdict, decides in rows:
        if decides and not verdict.passed:
            say(f"\n{verdict.checker}: {verdict.reason}")
            for line in verdict.details:
                say(f"  {line}")
    deciding = [verdict.checker for verdict, decides in rows if decides and (passes or not verdict.passed)]
    say(f"\nthe history {'passes' if passes else 'does not pass'}: {', '.join(deciding)}")


def _verdict_label(row: Row) -> str:
    if not row.verdict.judged:
        return "–"
    word = _VERDICT_LABELS[row.verdict.ok]
    return word if row.decides else f"({word.lower()})"


def _key_count(history: History) -> int:
    return len({each.key for each in history.operations})
