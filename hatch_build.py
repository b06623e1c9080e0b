"""Build hooks: the description for a package index, the files that ``kvbus init`` copies, and the manual."""

import re
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

_DEPLOYMENT_FILES = (
    "grafana/dashboards",
    "grafana/prometheus.yml",
    "grafana/provisioning",
    "grafana/rules",
    "grafana/targets.yml",
    "kubernetes",
)
_CODE_OR_RELATIVE_LINK = re.compile(r"(?s:```.*?```)|(!?)\[([^\]\n]*)\]\((?!\w+:)([^)#\s]*)[^)\s]*\)")
_NOTE = (
    "The files that this page names, such as `docs/getting-started/faq.md`, are in the source distribution of kvbus.\n"
)


def index_description(readme: str) -> str:
    """Return the README with a file name in place of each relative link or image, which an index cannot resolve."""
    return f"{_CODE_OR_RELATIVE_LINK.sub(_as_text, readme)}\n{_NOTE}"


def _as_text(found: re.Match[str]) -> str:
    is_image, text, path = found.groups()
    if not path:
        return found[0] if text is None else text
    if is_image:
        return f"*Image `{path}`: {text}*"
    return f"`{path}`" if text == Path(path).stem else f"{text} (`{path}`)"


class Description(MetadataHookInterface):
    """Derives the package's description from README.md."""

    def update(self, metadata: dict[str, Any]) -> None:
        readme = Path(self.root, "README.md").read_text(encoding="utf-8")
        metadata["readme"] = {"content-type": "text/markdown", "text": index_description(readme)}


class DeploymentFiles(BuildHookInterface):
    """Adds the deployment files and the manual to the wheel. An editable installation reads them from the checkout."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable":
            build_data["force_include"] |= {name: f"kvbus/deployment/{name}" for name in _DEPLOYMENT_FILES}
            pages = (page.relative_to(self.root).as_posix() for page in Path(self.root, "docs").rglob("*.md"))
            build_data["force_include"] |= {page: f"kvbus/{page}" for page in pages}
