"""An nginx configuration with one included file, for tests that run no nginx."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.agent.setup.web_servers import nginx


def use_nginx_site(monkeypatch: pytest.MonkeyPatch, site: Path) -> None:
    main_file = site.with_name("nginx.conf")
    main_file.write_text(f"http {{ include {site}; }}")
    monkeypatch.setattr(nginx, "_locate_configuration", lambda: (site.parent, main_file))
