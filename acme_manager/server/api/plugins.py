"""`/api/v1/plugins`: the configured plugins, and their last runs."""

from __future__ import annotations

import msgspec
from quart import Blueprint, Response

from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.requests.auth import describe_admin_route
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import build_struct_from_attributes, json_response
from acme_manager.server.services.node_checks.checks import PluginStatus

routes = Blueprint("plugins", __name__)


class PluginRunResponse(msgspec.Struct, frozen=True, kw_only=True):
    """One execution of a plugin.

    `action` is `present`, `cleanup`, `describe` or `hook`, and `at` is the start time (RFC 3339). `outcome` is the exit
    code, or `timeout`, `refused`, `output` (too much output) or `cancelled`.
    """

    action: str
    at: str
    seconds: float
    outcome: str


class PluginResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A configured plugin.

    `verified` is true if the plugin has a checksum, which is checked before each run. `variables` are the names of the
    environment variables in its `env`. `summary` is the plugin's own description. `timeout` is in seconds.
    """

    name: str
    type: str
    path: str
    verified: bool
    timeout: float
    user: str
    variables: list[str]
    summary: str
    last_run: PluginRunResponse | msgspec.UnsetType = msgspec.UNSET


@routes.get("/api/v1/plugins")
@runs_on_leader()
@describe_admin_route({200: list[PluginResponse]}, problems=(401, 503))
async def list_plugins() -> Response:
    """List plugins.

    Returns the plugins in the order of the configuration, each with its latest run. Plugins run only on the leader.
    """
    return json_response(list(map(_build_plugin_response, current_services().health.plugins.list_statuses())))


def _build_plugin_response(status: PluginStatus) -> PluginResponse:
    plugin = status.plugin
    last_run = status.last_run
    return build_struct_from_attributes(
        PluginResponse,
        plugin,
        path=str(plugin.path),
        verified=bool(plugin.checksum),
        variables=sorted(plugin.env),
        summary=status.description.summary if status.description else "",
        last_run=(
            build_struct_from_attributes(PluginRunResponse, last_run, seconds=round(last_run.seconds, 3))
            if last_run
            else None
        ),
    )
