"""docs/reference/configuration.md lists every setting with its default."""

import re
import tomllib
from pathlib import Path

from kvbus.config.loader import load_config
from tests.tidy.tree import CHECKOUT


def names(table: object) -> object:
    """Return the keys of nested tables."""
    return {key: names(value) for key, value in table.items()} if isinstance(table, dict) else None


def test_the_page_has_every_setting_with_its_default(tmp_path: Path) -> None:
    page = (CHECKOUT / "docs/reference/configuration.md").read_text(encoding="utf-8")
    (shown,) = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)
    (tmp_path / "shown.toml").write_text(shown, encoding="utf-8")
    (tmp_path / "least.toml").write_text('[node]\nname = "n1"\ndata_dir = "/var/lib/kvbus"\n', encoding="utf-8")
    defaults = load_config(tmp_path / "least.toml", {}).effective()
    assert load_config(tmp_path / "shown.toml", {}).effective() == defaults
    assert names(tomllib.loads(shown)) == names(defaults)
