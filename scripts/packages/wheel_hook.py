"""Hatch hooks that add the README and the manual to the wheel."""

from __future__ import annotations

import re
import runpy
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

_IMAGE_LINE = re.compile(r"(?m)^\[?!\[.*\n+")
_RELATIVE_LINK = re.compile(r"\[([^\]]+)\]\((?!https://)[^)]+\)")
_MANUAL_NOTE = "\nThe manual is installed in `share/acme-manager/docs`, and the web UI shows the manual as *Help*.\n"


class ReadmeHook(MetadataHookInterface):
    """Uses the README as the description, without the images and links that work only in a checkout."""

    def update(self, metadata: dict[str, Any]) -> None:
        readme = Path(self.root, "README.md").read_text(encoding="utf-8")
        text = readme.partition("\n## Documentation\n")[0]
        text = _RELATIVE_LINK.sub(r"\1", _IMAGE_LINE.sub("", text))
        metadata["readme"] = {"content-type": "text/markdown", "text": text + _MANUAL_NOTE}


class ManualHook(BuildHookInterface):
    """Adds the manual as Markdown and as a website."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":  # the program reads the manual from the checkout
            return
        if find_spec("zensical") is None:  # without build isolation, for example for an agent, which serves no website
            self.app.display_warning(
                "The wheel will lack the manual's website: install config/locks/build.lock to add it."
            )
            build_data["shared_data"]["docs"] = "share/acme-manager/docs"
            return
        built = runpy.run_path(str(Path(self.root, "scripts/support/website.py")))["build"]()
        build_data["shared_data"][str(built / "docs")] = "share/acme-manager/docs"
        build_data["shared_data"][str(built / "site")] = "share/acme-manager/manual"
