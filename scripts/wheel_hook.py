"""The Hatch build hook that adds the manual to the wheel, as Markdown and as a website."""

from __future__ import annotations

import runpy
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class ManualHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":  # the program reads the manual from the checkout
            return
        if find_spec("zensical") is None:  # without build isolation, for example for an agent, which serves no website
            self.app.display_warning("The wheel will lack the manual's website: install config/build.lock to add it.")
            build_data["shared_data"]["docs"] = "share/acme-manager/docs"
            return
        built = runpy.run_path(str(Path(self.root, "scripts/manual_site.py")))["build"]()
        build_data["shared_data"][str(built / "docs")] = "share/acme-manager/docs"
        build_data["shared_data"][str(built / "site")] = "share/acme-manager/manual"
