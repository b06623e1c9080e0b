"""Coding conventions that apply to the whole repository."""

import re

import pytest

from tests.tidy.tree import ROOMS, Source, imports, sources

# Each of these modules only wraps one untyped library.
ADAPTERS: tuple[str, ...] = (
    "kvbus/backup/bucket_store.py",
    "kvbus/contrib/apscheduler.py",
    "kvbus/contrib/celery.py",
    "kvbus/contrib/django.py",
    "kvbus/runtime/scheduler.py",
    "kvbus/runtime/thread_stack.py",
    "storage/kvbus_storage/table/bloom.py",
    "storage/kvbus_storage/checksum.py",
    "storage/kvbus_storage/table/compression.py",
)
_TEST_MODULE = re.compile(r"\b(test_\w+|conftest)\b")
_IGNORE = re.compile(r"#\s*(type:\s*ignore|pyright:|mypy:|noqa|ruff:\s*noqa)", re.IGNORECASE)


def checker_ignores(source: Source) -> list[str]:
    """List comments that silence a type checker or the linter outside the adapters."""
    if source.path in ADAPTERS or not _IGNORE.search(source.text):
        return []
    return [source.breach(line, text) for line, text in source.comments if _IGNORE.search(text)]


def test_type_checkers_and_linter_are_silenced_only_in_adapters() -> None:
    assert [breach for source in sources(*ROOMS) for breach in checker_ignores(source)] == []


def test_every_listed_adapter_exists_and_has_an_ignore_comment() -> None:
    by_path = {source.path: source for source in sources(*ROOMS)}
    assert [path for path in ADAPTERS if not any(_IGNORE.search(text) for _, text in by_path[path].comments)] == []


@pytest.mark.parametrize(
    "mark", ["type: ignore", "type:ignore[misc]", "pyright: ignore", "pyright: basic", "noqa: E501"]
)
def test_ignore_comment_is_detected(mark: str) -> None:
    assert checker_ignores(Source("kvbus/core/planted.py", f"x = 1  # {mark}\n"))


def test_ignore_marker_inside_a_string_is_allowed() -> None:
    assert not checker_ignores(Source("kvbus/core/pure.py", "x = '# type: ignore'\n"))


def imports_of_tests(source: Source) -> list[str]:
    """List imports from test modules and from ``conftest.py``, which only pytest should load."""
    # Parsing every file would take several seconds.
    if not _TEST_MODULE.search(source.text.replace("def test_", "")):
        return []
    return [source.breach(line, name) for line, name in imports(source.tree) if _TEST_MODULE.search(name)]


def test_no_module_imports_from_a_test_module() -> None:
    breaches = [breach for source in sources(*ROOMS) for breach in imports_of_tests(source)]
    assert breaches == [], "Move the shared code into a support module."


@pytest.mark.parametrize(
    "text",
    [
        "from tests.sim.cluster.test_members import ask",
        "from tests.sim import test_members as members",
        "import tests.sim.cluster.test_members",
        "def late():\n    from .test_members import ask",
        "from tests.interop.conftest import LANGUAGES",
    ],
)
def test_import_from_a_test_module_is_detected(text: str) -> None:
    assert imports_of_tests(Source("tests/sim/test_other.py", text))


# These modules probe for something optional, so an unreadable path is as good as a missing one.
_PROBING = ("kvbus/cli/output.py", "kvbus/local/process.py", "kvbus/runtime/memory.py")
_PATH_CHECK = re.compile(r"\.(exists|is_dir|is_file)\(\)|\.glob\(|\bpath\.(exists|isdir|isfile)\(")
_CLUSTER_FOLDER = re.compile(r"(cluster_folder|_cluster|ClusterFolder\([\w.]+\)\)?)\.exists\(\)")


def test_checks_of_paths_do_not_hide_errors():
    breaches = [
        source.breach(number, line.strip())
        for source in sources("kvbus")
        for number, line in enumerate(source.text.splitlines(), 1)
        if source.path not in _PROBING and _PATH_CHECK.search(_CLUSTER_FOLDER.sub("", line))
    ]
    assert breaches == [], "Use kvbus.system.paths."
