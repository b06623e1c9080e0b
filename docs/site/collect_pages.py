"""Copy the documentation into one folder, which is the input of the site generator.

The pages link to each other by their paths in the repository, and some of them live beside the code. This script gives
each page its place in the site and adjusts the links. Usage: ``collect_pages.py FOLDER``.
"""

import posixpath
import re
import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
_FOLDERS = ("getting-started", "guides", "operations", "reference", "internals", "images")
_OTHER_FILES = {
    "docs/README.md": "index.md",
    "docs/site/style.css": "style.css",
    "docs/site/logo.svg": "logo.svg",
    "README.md": "getting-started/overview.md",
    "examples/README.md": "guides/examples.md",
    "compose/README.md": "operations/docker-compose.md",
    "CHANGELOG.md": "reference/changelog.md",
    "SECURITY.md": "reference/security-policy.md",
    "kvbus/wire/PROTOCOL.md": "reference/client-protocol.md",
    "kvbus/wire/ADMIN_PROTOCOL.md": "reference/admin-protocol.md",
    "ARCHITECTURE.md": "internals/architecture.md",
    "CONTRIBUTING.md": "internals/contributing.md",
    "tests/README.md": "internals/tests.md",
    "kvbus/torture/CHECKERS.md": "internals/torture-checkers.md",
    "kvbus/torture/PLANS.md": "internals/torture-plans.md",
    "kvbus/backup/FORMAT.md": "internals/backup-format.md",
    "kvbus/wire/PEER_PROTOCOL.md": "internals/peer-protocol.md",
    "modes/kvbus_modes/ap/RECORD.md": "internals/record-format.md",
    "storage/kvbus_storage/FORMATS.md": "internals/file-formats.md",
}
_CODE_OR_LINK = re.compile(r"(?s:```.*?```)|`[^`\n]*`|\]\((?!\w+:)(?P<path>[^)#\s]+)")
_FENCE_WITH_REMARK = re.compile(r"^(```\w+) .*", re.MULTILINE)
_TABLE_ROW = re.compile(r"^\|.*", re.MULTILINE)
_CODE_SPAN = re.compile(r"`[^`]*`")


def site_paths() -> dict[str, str]:
    """Map the path of each page and image in the repository to its path in the site."""
    docs = CHECKOUT / "docs"
    files = [path for folder in _FOLDERS for path in sorted((docs / folder).rglob("*.*"))]
    names = [path.relative_to(docs).as_posix() for path in files]
    return {f"docs/{name}": name for name in names} | _OTHER_FILES


def convert(text: str, page: str, paths: dict[str, str]) -> tuple[str, set[str]]:
    """Return a page's text for the site, and the source files that it links to."""
    source_files: set[str] = set()

    def relink(found: re.Match[str]) -> str:
        if not found["path"]:
            return found[0]
        target = posixpath.normpath(posixpath.join(posixpath.dirname(page), found["path"]))
        if target not in paths:
            source_files.add(target)
        return "](" + posixpath.relpath(paths.get(target, _listing_path(target)), posixpath.dirname(paths[page]))

    # GitHub needs a backslash before a pipe in a table's code span, but Python-Markdown would display the backslash.
    text = _TABLE_ROW.sub(lambda row: _CODE_SPAN.sub(lambda code: code[0].replace(r"\|", "|"), row[0]), text)
    # GitHub ignores the words after a fence's language, but Python-Markdown would not recognise the fence.
    text = _FENCE_WITH_REMARK.sub(r"\1", text)
    return _CODE_OR_LINK.sub(relink, text), source_files


def _listing_path(source_file: str) -> str:
    return f"source/{source_file.replace('.', '-')}.md"


def _listing(source_file: str) -> str:
    path = CHECKOUT / source_file
    language = {".mjs": "js"}.get(path.suffix, path.suffix.removeprefix("."))
    return f"# `{source_file}`\n\n````{language}\n{path.read_text(encoding='utf-8')}````\n"


def collect(folder: Path) -> None:
    """Write all pages and images to ``folder``, with a listing of each source file that a page links to."""
    paths = site_paths()
    contents: dict[str, bytes] = {}
    for name, site_path in paths.items():
        contents[site_path] = (CHECKOUT / name).read_bytes()
        if name.endswith(".md"):
            text, source_files = convert(contents[site_path].decode(), name, paths)
            contents[site_path] = text.encode()
            contents |= {_listing_path(each): _listing(each).encode() for each in source_files}
    for site_path, content in contents.items():
        (folder / site_path).parent.mkdir(parents=True, exist_ok=True)
        (folder / site_path).write_bytes(content)


if __name__ == "__main__":
    collect(Path(sys.argv[1]))
