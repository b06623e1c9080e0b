"""The description for a package index has no relative link or image, because an index cannot resolve them."""

import re
import runpy

from tests.tidy.tree import CHECKOUT

describe = runpy.run_path(str(CHECKOUT / "hatch_build.py"))["index_description"]


def test_the_description_has_no_relative_link_or_image():
    text = re.sub(r"```.*?```", "", describe((CHECKOUT / "README.md").read_text(encoding="utf-8")), flags=re.DOTALL)
    assert re.findall(r"""(?:\]\(|\]: |\b(?:src|srcset|href)=["'])(?!https://).*""", text) == []


def test_links_become_file_names_and_code_is_unchanged():
    kept = "[c](https://a.b/c)\n```\nd[0](e)\n```\n"
    text = describe(f"[FAQ](docs/FAQ.md) [locks](docs/RECIPES.md#lock) [here](#limits) ![A ring](docs/a.png) {kept}")
    assert text.startswith(f"`docs/FAQ.md` locks (`docs/RECIPES.md`) here *Image `docs/a.png`: A ring* {kept}")
