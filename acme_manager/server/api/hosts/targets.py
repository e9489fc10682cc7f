"""`/api/v1/targets`: the services, devices and clouds that can use a certificate."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.domain.targets.catalogue import require_target, search_targets
from acme_manager.domain.targets.instructions import explain_obstacle
from acme_manager.domain.targets.model import TargetGroup, TestedLabel
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.listing import CertificateLookupQuery
from acme_manager.server.actions.hosts.targets import build_target_guides
from acme_manager.server.api.certificates.ownership import parse_certificate_lookup, parse_owner
from acme_manager.server.http_server.openapi import API_KEY_SCHEME, describe_route
from acme_manager.server.http_server.requests.auth import require_api_key
from acme_manager.server.http_server.requests.query import SearchParameter, parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response

routes = Blueprint("targets", __name__, url_prefix="/api/v1/targets")


class TargetListQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/targets`."""

    q: SearchParameter = ""


class TargetSetupQuery(CertificateLookupQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/targets/setup`."""

    target: Annotated[str, Meta(description="The target's `id`; the default is `web-server`")] = ""


class TargetQuestionResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A value that the install command may ask for on the host, unless `-FLAG=VALUE` is appended to the command.

    The flag of a `secret` takes the path of a file.
    """

    flag: str
    prompt: str
    secret: bool


class TargetResponse(msgspec.Struct, frozen=True, kw_only=True):
    """Something that can use a certificate. Empty `key_types` mean all types.

    With `has_install_command`, pass the `id` as `target` to POST `/api/v1/enrollments`.
    """

    id: str
    group: TargetGroup
    name: str
    summary: str
    note: str
    limitations: str
    tested: TestedLabel
    key_types: list[str]
    has_install_command: bool
    questions: list[TargetQuestionResponse]


class GuideStepResponse(msgspec.Struct, frozen=True, kw_only=True):
    """Lines for a shell, or for the place in `where`."""

    where: str
    text: str


class GuideResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The steps of a manual task."""

    name: str
    note: str
    steps: list[GuideStepResponse]


class TargetSetupResponse(msgspec.Struct, frozen=True, kw_only=True):
    """How a target gets a certificate. `obstacle` says why the target can't, and what to do; otherwise it is empty."""

    target: TargetResponse
    obstacle: str
    guides: list[GuideResponse]


@routes.get("")
@describe_route({200: list[TargetResponse]}, query=TargetListQuery, security=API_KEY_SCHEME, problems=(400, 401))
async def list_targets() -> Response:
    """List the services, devices and clouds that can use a certificate."""
    require_api_key()
    targets = search_targets(parse_query(TargetListQuery).q)
    return json_response(msgspec.convert(targets, list[TargetResponse], from_attributes=True))


@routes.get("/setup")
@describe_route(
    {200: TargetSetupResponse}, query=TargetSetupQuery, security=API_KEY_SCHEME, problems=(400, 401, 404, 503)
)
async def show_target_setup() -> Response:
    """Show how a target gets a certificate.

    A target without an install command has `guides`, with placeholders in capital letters for any credentials.
    """
    viewer = Viewer.from_api_key(require_api_key())
    target = require_target(parse_query(TargetSetupQuery).target)
    certificate_id = parse_certificate_lookup(parse_owner(viewer))
    certificate = current_services().certificates.actions.get_metadata(certificate_id, viewer.read_access)
    setup = {
        "target": target,
        "obstacle": explain_obstacle(target, certificate),
        "guides": build_target_guides(target, certificate),
    }
    return json_response(msgspec.convert(setup, TargetSetupResponse, from_attributes=True))
