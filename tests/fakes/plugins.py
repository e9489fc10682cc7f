"""Plugins that are shell scripts."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import Plugin
from acme_manager.common.plugin_runner import PluginMetrics, PluginRunner
from acme_manager.common.util.clock import SystemClock


def plugin(folder: Path, body: str, name: str = "p", *, first: str = "#!/bin/sh", **settings: Any) -> Plugin:
    """Write a script with the given body to `folder / name`, and return its plugin configuration."""
    path = folder / name
    path.write_text(f"{first}\n{body}\n")
    path.chmod(0o755)
    checksum = hashlib.sha256(path.read_bytes()).hexdigest()
    return Plugin(**{"name": name, "path": path, "checksum": checksum, **settings})


def plugin_runner() -> PluginRunner:
    """Return a plugin runner with a throwaway metrics registry."""
    return PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())
