"""The program of the guide to change feeds."""

import re

from tests.tidy.tree import CHECKOUT

GUIDE = (CHECKOUT / "docs/guides/change-feeds.md").read_text(encoding="utf-8")
(PROGRAM,) = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
(ADD_KEYSPACE,) = re.findall(r"^kvbus (keyspace add .*)", GUIDE, re.MULTILINE)
