"""The mutation operators, and the instrumentation that builds all mutations of a file into one module.

Each mutation becomes a switch. The instrumented code consults a switch only where the mutation would change a decision
or skip a statement. A run with all switches off therefore shows which tests can notice which mutation.

========  ==================================================================
operator  effect
========  ==================================================================
shift     ``<`` and ``<=`` replace each other, and so do ``>`` and ``>=``.
negate    Any other comparison gives the opposite result.
swap      ``min`` and ``max`` replace each other.
drop      One operand of ``and`` or ``or`` is evaluated, but does not count.
false     The condition of an ``if`` is never met.
delete    A call, or an assignment to an attribute, is skipped.
========  ==================================================================
"""

import ast
import operator
import re
from collections.abc import Iterator
from types import CodeType
from typing import Any, NamedTuple

SWITCHES = "__switches__"
"""The global variable in which instrumented code expects its ``Switches``."""
_ORDERINGS = {ast.Lt: "lt", ast.LtE: "le", ast.Gt: "gt", ast.GtE: "ge"}
_REPORTING_TARGET = re.compile(r"logger\.|warn|metrics|_total\b|counters\.|stats\.")
_REPORTING_FUNCTION = re.compile(r"__repr__|__str__|describe|advice|explain|^_deadline_error$|^_?status$")


class Mutation(NamedTuple):
    """One small change to a file. ``id`` has the form ``file:line:first column-last column:operator``."""

    id: str
    file: str
    lines: range
    code: str


class Switches:
    """Turns on the ``active`` mutation, and records in ``reached`` the mutations that would have made a difference."""

    def __init__(self) -> None:
        self.active: str | None = None
        self.reached: set[str] = set()

    def is_on(self, mutation: str) -> bool:
        self.reached.add(mutation)
        return mutation == self.active

    def shift(self, mutation: str, ordering: str, left: Any, right: Any) -> bool:
        result = getattr(operator, ordering)(left, right)
        return not result if left == right and self.is_on(mutation) else result

    def negate(self, mutation: str, result: Any) -> Any:
        return not result if self.is_on(mutation) else result

    def swap(self, mutation: str, function: Any) -> Any:
        return {min: max, max: min}[function] if self.is_on(mutation) else function

    def force(self, mutation: str, value: Any, forced: bool) -> Any:
        return forced if bool(value) != forced and self.is_on(mutation) else value


def instrument(file: str, source: str) -> tuple[CodeType, list[Mutation]]:
    """Return the code of a module with a switch for each mutation, and the mutations."""
    instrumenter = _Instrumenter(file)
    tree = ast.fix_missing_locations(instrumenter.visit(ast.parse(source)))
    return compile(tree, file, "exec", dont_inherit=True), instrumenter.mutations


class _Instrumenter(ast.NodeTransformer):
    def __init__(self, file: str) -> None:
        self.mutations: list[Mutation] = []
        self._file = file
        self._ancestors: list[ast.AST] = []

    def visit(self, node: Any) -> Any:
        if _only_reports(node):
            return node
        functions = [each.name for each in self._ancestors if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)]
        parent = self._ancestors[-1] if functions else None
        names = list(_operators_for(node, parent, functions[0])) if parent else []
        code = ast.unparse(node) if names else ""
        self._ancestors.append(node)
        result = self.generic_visit(node)
        self._ancestors.pop()
        for name in names:
            mutation = f"{self._file}:{node.lineno}:{node.col_offset}-{node.end_col_offset}:{name}"
            self.mutations.append(Mutation(mutation, self._file, range(node.lineno, node.end_lineno + 1), code))
            result = ast.copy_location(_with_switch(name, mutation, result, parent), node)
        return result


def _only_reports(node: ast.AST) -> bool:
    """Return whether a node only logs, counts, asserts or words an error. Such code is not mutated."""
    match node:
        case ast.If(body=body, orelse=orelse):
            return all(_only_reports(each) and not isinstance(each, ast.Raise) for each in body + orelse)
        case ast.Expr(ast.Call(func=target)) | ast.Assign(targets=[target]) | ast.AugAssign(target=target):
            return bool(_REPORTING_TARGET.search(ast.unparse(target)))
        case ast.FunctionDef(name=name):
            return bool(_REPORTING_FUNCTION.search(name))
    return isinstance(node, ast.Assert | ast.Raise | ast.JoinedStr)


def _operators_for(node: ast.AST, parent: ast.AST, function: str) -> Iterator[str]:
    match node:
        case ast.Compare(ops=[comparison]) if type(comparison) in _ORDERINGS:
            yield "shift"
        case ast.Compare():
            yield "negate"
        case ast.Name("min" | "max"):
            yield "swap"
        case ast.Expr(ast.Call() | ast.Await() | ast.YieldFrom()):
            yield "delete"
        case ast.Assign([target]) | ast.AugAssign(target) if function != "__init__" and _outlives_the_call(target):
            yield "delete"
    if isinstance(parent, ast.BoolOp) and node is not parent.op:
        yield "drop"
    if isinstance(parent, ast.If | ast.IfExp) and node is parent.test:
        yield "false"


def _outlives_the_call(target: ast.expr) -> bool:
    """Return whether an assignment changes only attributes. Without a local variable, the code would merely crash."""
    return all("." in ast.unparse(each) for each in getattr(target, "elts", [target]))


def _with_switch(name: str, mutation: str, node: Any, parent: ast.AST | None) -> ast.AST:
    def call(method: str, *arguments: ast.expr) -> ast.Call:
        function = ast.Attribute(ast.Name(SWITCHES, ast.Load()), method, ast.Load())
        return ast.Call(function, [ast.Constant(mutation), *arguments], [])

    match name:
        case "shift":
            return call("shift", ast.Constant(_ORDERINGS[type(node.ops[0])]), node.left, *node.comparators)
        case "drop":
            return call("force", node, ast.Constant(isinstance(parent.op, ast.And)))
        case "false":
            return call("force", node, ast.Constant(False))
        case "delete":
            return ast.If(ast.UnaryOp(ast.Not(), call("is_on")), [node], [])
    return call(name, node)
