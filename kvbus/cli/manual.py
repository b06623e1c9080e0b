"""The place of the manual, whose pages some messages cite. A wheel has it inside the package."""

from __future__ import annotations

import re
from pathlib import Path

_PACKAGE = Path(__file__).parent.parent
_PAGE = re.compile(r"(?<![\w/.-])docs/[\w/-]+\.md")


def with_manual_paths(message: str) -> str:
    """Replace each page of the manual that ``message`` cites with the path at which it is installed."""

    def installed(page: re.Match[str]) -> str:
        return next((str(path) for root in (_PACKAGE, _PACKAGE.parent) if (path := root / page[0]).is_file()), page[0])

    return _PAGE.sub(installed, message)
