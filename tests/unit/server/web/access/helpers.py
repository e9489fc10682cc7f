"""Configures the web UI's login, and reads credentials from its pages."""

from __future__ import annotations

from typing import Any

import attrs

from acme_manager.common.config.ui import UiConfig
from acme_manager.server.services.wiring import Services
from tests.unit.server.api.harness import Api
from tests.unit.server.web.browser import Page


def copyable_texts(page: Page) -> list[str]:
    return [button["data-copy"] for button in page.root.all("button") if "data-copy" in button.attributes]


def configure(api: Api, **ui: Any) -> None:
    settings = api.services.settings
    settings.apply_config(attrs.evolve(settings.config, ui=UiConfig(**ui)))


def secret_of(page: Page) -> str:
    """Return the secret on the page of a new token."""
    return page.id("secret").one("pre", aria_label="Token").text


async def status_of(api: Api, bearer: str) -> int:
    response = await api.client.get("/api/v1/certificate/metadata", headers={"Authorization": f"Bearer {bearer}"})
    return int(response.status_code)


def configure_common(services: Services, **changes: Any) -> None:
    settings = services.settings
    settings.apply_config(attrs.evolve(settings.config, common=attrs.evolve(settings.config.common, **changes)))
