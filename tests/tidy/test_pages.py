"""The files, sections and pages that the documentation refers to exist."""

import re
from pathlib import Path

import pytest

from tests.tidy.tree import CHECKOUT, SHIPPED, files, sources

_PAGES = [path for path in files() if path.suffix == ".md"]
_LINK = re.compile(r"\]\((?!\w+:)([^)#\s]*)(?:#([^)\s]+))?\)")
_PATH = re.compile(r"`((?:kvbus|modes|storage|tests|benchmarks|docs|grafana|compose)/[\w./-]+)`")
_MODULE = re.compile(r"`(\w+\.py)`")
_MODULES = {path.name: path for path in files() if path.suffix == ".py"}
_SECTION = re.compile(r'\b(docs/[\w/-]+\.md|[A-Z_]+\.md)(?:, "([^"\n]+)")?')


def anchors(page: Path) -> list[str]:
    """Return a page's link anchors: its headings in lower case, without punctuation and with hyphens for spaces."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return [re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings]


def broken(page: Path, text: str) -> list[str]:
    """List the broken links and paths in a page's ``text``."""
    found = [path for path in _PATH.findall(text) if not (CHECKOUT / path).exists()]
    found += [name for name in _MODULE.findall(text) if name not in _MODULES]
    for name, anchor in _LINK.findall(text):
        target = page.parent / name if name else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            found.append(f"{name}#{anchor}" if anchor else name)
    return found


@pytest.mark.parametrize("page", _PAGES, ids=lambda page: page.relative_to(CHECKOUT).as_posix())
def test_links_and_paths_in_pages_exist(page: Path) -> None:
    assert broken(page, page.read_text(encoding="utf-8")) == []


def test_table_of_safety_invariants_names_existing_code_and_tests() -> None:
    page = (CHECKOUT / "tests/README.md").read_text(encoding="utf-8").split("## Safety invariants")[1].split("\n## ")[0]
    rows = [line for line in page.splitlines() if line.startswith("|")]
    names = {name for span in re.findall(r"`([\w.]+)`", "\n".join(rows)) for name in span.split(".")}
    text = "\n".join(path.read_text(encoding="utf-8") for path in files() if path.suffix == ".py")
    assert names
    assert names - {*re.findall(r"(?:def|class) (\w+)", text)} == set()


def test_pipelines_in_pages_read_all_their_input() -> None:
    """With ``set -o pipefail``, a pipeline fails at random if its last command exits before the first has finished."""
    early_exit = re.compile(r"\| (?:head\b|grep [^|\n]*(?:-q\b|--quiet))")
    assert [page.name for page in _PAGES if early_exit.search(page.read_text(encoding="utf-8"))] == []


def test_pages_and_sections_cited_in_source_exist() -> None:
    paths = {page.relative_to(CHECKOUT).as_posix(): page for page in _PAGES}
    pages = {
        path if path.startswith("docs/") else page.name: page.read_text(encoding="utf-8")
        for path, page in paths.items()
    }
    missing = [
        source.breach(source.text.count("\n", 0, found.start()) + 1, found[0])
        for source in sources(*SHIPPED)
        for found in _SECTION.finditer(source.text)
        if f"# {found[2]}\n" not in pages.get(found[1], "") and (found[2] or found[1] not in pages)
    ]
    assert missing == []


def test_ci_runs_the_tests_once_with_the_readme_command() -> None:
    steps = (CHECKOUT / ".ci" / "run").read_text(encoding="utf-8").splitlines()
    assert "$ make test " in (CHECKOUT / "README.md").read_text(encoding="utf-8")
    assert [step for step in steps if re.match(r"make \w", step)] == ["make lint", "make test", "make test-data"]


def test_broken_links_and_paths_are_detected() -> None:
    text = (
        "`kvbus/gone.py` `kvbus/core/` `gone.py` [a](docs/GONE.md) [b](README.md#gone) [c](https://a.b/x) [d](#limits)"
    )
    assert broken(CHECKOUT / "README.md", text) == ["kvbus/gone.py", "gone.py", "docs/GONE.md", "README.md#gone"]
