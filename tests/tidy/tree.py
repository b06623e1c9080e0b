"""Access to the repository's files for the tidy tests, and formatting of rule violations."""

import ast
import io
import os
import tokenize
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
SHIPPED = ("kvbus", "modes", "storage")
ROOMS = (*SHIPPED, "tests", "benchmarks")
PURE_PACKAGES = (
    "kvbus/core",
    "kvbus/cluster",
    "kvbus/consensus",
    "kvbus/node",
    "kvbus/sim",
    "kvbus/store",
    "modes/kvbus_modes",
)
IMPURE_MODULES = ("kvbus/node/data_directory.py", "kvbus/identity/node_file.py", "kvbus/node/topology_file.py")
"""The exceptions in ``PURE_PACKAGES``. They generate random ids unless the caller passes a generator."""
_LEFT_OUT = ("node_modules", "dist", "build", "__pycache__")


@dataclass(frozen=True)
class Source:
    """One Python file: its path relative to the checkout, with ``/`` between the parts, and its text."""

    path: str
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        return ast.parse(self.text, self.path)

    @cached_property
    def comments(self) -> list[tuple[int, str]]:
        """Return each comment with its line number."""
        tokens = tokenize.generate_tokens(io.StringIO(self.text).readline)
        return [(token.start[0], token.string) for token in tokens if token.type == tokenize.COMMENT]

    def breach(self, line: int, what: str) -> str:
        """Format a violation as ``path:line: what``."""
        return f"{self.path}:{line}: {what}"


def files(root: Path = CHECKOUT) -> list[Path]:
    """Return the sorted files of a checkout, without using git.

    Build output and dot directories other than ``.ci`` are excluded.
    """
    found: list[Path] = []
    for folder, folders, names in os.walk(root):
        folders[:] = [f for f in folders if f == ".ci" or not (f.startswith(".") or f in _LEFT_OUT)]
        found += [Path(folder, name) for name in names if name != ".git"]
    return sorted(found)


def sources(*packages: str) -> list[Source]:
    """Return the Python files below the given folders of the checkout, sorted."""
    return [source for source in _all_sources() if source.path.startswith(tuple(f"{package}/" for package in packages))]


@cache
def _all_sources() -> list[Source]:
    """Read every file only once, because all rules walk the same syntax trees."""
    paths = [path for path in files() if path.suffix == ".py"]
    return [Source(path.relative_to(CHECKOUT).as_posix(), path.read_text(encoding="utf-8")) for path in paths]


def dotted(node: ast.AST) -> str:
    """Return ``a.b.c`` for a name or a chain of attributes, and an empty string for any other node."""
    if isinstance(node, ast.Name):
        return node.id
    if isinstance(node, ast.Attribute):
        left = dotted(node.value)
        return f"{left}.{node.attr}" if left else ""
    return ""


def imports(tree: ast.Module) -> Iterator[tuple[int, str]]:
    """Yield the line number and full dotted name of every import, including imports inside functions."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield from ((node.lineno, f"{node.module}.{alias.name}") for alias in node.names)
