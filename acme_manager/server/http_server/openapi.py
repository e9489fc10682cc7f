"""The OpenAPI document, generated from the routes and the types that their handlers read and return.

It is version 3.0, not 3.1, because that is what every generator of clients can read.
"""

from __future__ import annotations

import enum
import functools
import inspect
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, TypeVar

import attrs
import msgspec
from quart import Quart
from werkzeug.routing import Rule

from acme_manager import __version__
from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.domain.hosts.host_report import AgentHostReport
from acme_manager.domain.limits.sizes import get_field_size_limits
from acme_manager.domain.request_bodies import (
    CertificateEditParams,
    ManualRenewalParams,
    OperationParams,
    RenewParams,
    TokenParams,
)
from acme_manager.server.http_server.responses.problem_kinds import ALL_PROBLEM_KINDS
from acme_manager.server.http_server.responses.problems import ProblemDocument

BEARER_SCHEME = "bearer"
API_KEY_SCHEME = "apiKey"
ANY_CALLER = (API_KEY_SCHEME, BEARER_SCHEME)
WRITE_PROBLEMS = (400, 401, 408, 413, 503, 504)  # error statuses of every write that runs on the leader
IMPACT_PREVIEW = "POST /api/v1/impact"
OWN_PREVIEW = "the field `preview`"

_F = TypeVar("_F", bound=Callable[..., Any])
_REFERENCE_TEMPLATE = "#/components/schemas/{name}"
_OPERATION_ATTRIBUTE = "acme_manager_operation"
_SIZE_LIMITED_PARAMS = (CertificateParams, RenewParams, TokenParams, OperationParams)
_REQUIRED_FIELDS = {
    CertificateParams: ["domain", "issuer"],
    CertificateEditParams: ["domain", "issuer"],
    TokenParams: ["username", "scope"],
    AgentHostReport: ["host"],
}
_EXAMPLES = {  # without an example, Swagger UI fills in every field
    CertificateParams: {"domain": "www.example.com", "issuer": "letsencrypt", "san": "example.com"},
    CertificateEditParams: {"domain": "www.example.com", "issuer": "letsencrypt", "san": "example.com"},
    ManualRenewalParams: {"domain": "www.example.com", "issuer": "letsencrypt"},
    RenewParams: {"domain": "www.example.com", "issuer": "letsencrypt"},
    TokenParams: {
        "username": "web",
        "scope": ["create", "read", "update", "delete"],
        "duration": "90d",
        "domains": ["example.com", "*.example.com"],
    },
    OperationParams: {"issuers": ["letsencrypt"], "preview": True},
    AgentHostReport: {"host": "web1.example.com", "certificates": []},
}


class NonJsonMediaType(enum.Enum):
    """The media type of a response that has no JSON schema in this API."""

    NOTHING = ""
    TEXT = "text/plain"
    CSV = "text/csv"
    LINES = "application/jsonl"  # one JSON object per line
    FILE = "application/octet-stream"
    CYCLONEDX = "application/vnd.cyclonedx+json"  # CycloneDX publishes the schema
    EVENT_STREAM = "text/event-stream"


Nothing, Text, Csv, Lines, File, CycloneDx, EventStream = NonJsonMediaType


def _to_scheme_tuple(security: str | tuple[str, ...]) -> tuple[str, ...]:
    return (security,) if isinstance(security, str) else security


@attrs.frozen(eq=False)
class describe_route:  # noqa: N801 used as a decorator
    """A decorator that gives the OpenAPI document the details that a handler's signature lacks.

    A caller needs one of the schemes in `security`; if `security` is empty, the route is public. If a response has
    several types, `Accept` selects the type. A route that deletes, revokes, overwrites or releases something,
    or acts in bulk, is destructive: `preview` names the request that shows what the route would do, and the route
    refuses unknown input. `is_dry_run` marks a POST route that changes nothing.
    """

    responses: Mapping[int, Any]
    problems: tuple[int, ...] = ()
    security: tuple[str, ...] = attrs.field(default=BEARER_SCHEME, converter=_to_scheme_tuple)
    body: type[attrs.AttrsInstance] | None = None
    is_body_required: bool = True
    form: type[msgspec.Struct] | None = None
    query: type[msgspec.Struct] | None = None
    preview: str = ""
    is_dry_run: bool = False

    def __call__(self, handler: _F) -> _F:
        """Attach this description to the handler."""
        setattr(handler, _OPERATION_ATTRIBUTE, self)
        return handler

    @property
    def problem_statuses(self) -> Sequence[int]:
        """All statuses of the route's problem documents."""
        statuses = set(self.problems)
        if API_KEY_SCHEME in self.security:
            statuses.add(429)  # after too many wrong keys
        return sorted(statuses)

    @property
    def query_parameter_names(self) -> Sequence[str]:
        """The names of the route's query parameters."""
        return self.query.__struct_encode_fields__ if self.query else ()

    @property
    def schema_types(self) -> Iterable[Any]:
        """The request and response types that need a schema."""
        shapes = [shape for alternatives in self.responses.values() for shape in _list_alternative_types(alternatives)]
        yield from (shape for shape in shapes if not isinstance(shape, NonJsonMediaType))
        yield from (shape for shape in (self.body, self.form, self.query) if shape is not None)


def get_route_description(handler: Callable[..., Any] | None) -> describe_route | None:
    """Return the description of a route's handler; None for the web UI and the ACME server."""
    return getattr(handler, _OPERATION_ATTRIBUTE, None)


def build_openapi_document(app: Quart) -> dict[str, Any]:
    """Return the OpenAPI document of every described route."""
    # A rule with defaults is only another URL for a route that has its own rule.
    routes = [(rule, app.view_functions[rule.endpoint]) for rule in app.url_map.iter_rules() if not rule.defaults]
    described = [
        (rule, view, getattr(view, _OPERATION_ATTRIBUTE))
        for rule, view in routes
        if hasattr(view, _OPERATION_ATTRIBUTE)
    ]
    types = [ProblemDocument, *(shape for _, _, operation in described for shape in operation.schema_types)]
    # Schemas of equal types are equal, and there are no unhashable types (`list[…]` is hashable).
    unique_types = list(dict.fromkeys(types))
    schemas, components = msgspec.json.schema_components(unique_types, ref_template=_REFERENCE_TEMPLATE)
    for shape, required in _REQUIRED_FIELDS.items():
        components.get(shape.__name__, {})["required"] = required
    for shape, example in _EXAMPLES.items():
        components.get(shape.__name__, {})["example"] = example
    for shape in _SIZE_LIMITED_PARAMS:
        _add_size_limits(shape, components.get(shape.__name__, {}).get("properties", {}))
    for component in components.values():
        if "description" in component:  # Markdown takes the indentation of a docstring for code
            component["description"] = inspect.cleandoc(component["description"])
        if not component.get("required", True):  # 3.0 requires at least one name in it
            del component["required"]
        _convert_null_types_to_nullable(component.get("properties", {}))
    builder = _OpenApiOperationBuilder(dict(zip(unique_types, schemas, strict=True)), components)
    paths: dict[str, Any] = {}
    for rule, view, operation in described:
        for method in sorted((rule.methods or set()) - {"HEAD", "OPTIONS"}):
            paths.setdefault(format_route_pattern(rule.rule), {})[method.lower()] = builder.build_operation(
                rule, view, operation
            )
    return {
        "openapi": "3.0.3",
        "info": {
            "title": "acme manager server",
            "version": __version__,
            "description": (
                "The API of ACME Manager, which obtains certificates from ACME CAs and private CAs, stores and renews "
                "them, and deploys them to hosts."
            ),
        },
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {
                BEARER_SCHEME: {
                    "type": "http",
                    "scheme": "bearer",
                    "description": (
                        "An API token: the `token` field that `POST /api/v1/token` returns (base64 of `id:secret`)"
                    ),
                },
                API_KEY_SCHEME: {"type": "apiKey", "in": "header", "name": "X-API-Key"},
            },
        },
    }


@functools.cache
def format_route_pattern(rule: str) -> str:
    """Return the path of a route as documentation and metrics show it: `/api/v1/certificate/{name}`."""
    return re.sub(r"<(?:[^:<>]+:)?([^<>]+)>", r"{\1}", rule)


class _OpenApiOperationBuilder(msgspec.Struct, frozen=True):
    schemas: Mapping[Any, Any]
    components: Mapping[str, Any]

    def build_operation(
        self, rule: Rule, view: Callable[..., Any], route_description: describe_route
    ) -> dict[str, Any]:
        summary, _, description = (inspect.getdoc(view) or "").partition("\n")
        query_properties = (
            self.components[route_description.query.__name__]["properties"] if route_description.query else {}
        )
        path_parameter = {"in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
        document: dict[str, Any] = {
            "operationId": rule.endpoint.rpartition(".")[2],
            "tags": [rule.endpoint.partition(".")[0]],
            "summary": summary,
            "description": description.strip(),
            "parameters": [
                *({"name": name, **path_parameter} for name in sorted(rule.arguments)),
                *(_build_query_parameter(name, **schema) for name, schema in query_properties.items()),
            ],
            "responses": {
                str(status): self._build_success_response(status, shape)
                for status, shape in route_description.responses.items()
            }
            | {str(status): self._build_problem_response(status) for status in route_description.problem_statuses},
            "security": [{scheme: []} for scheme in route_description.security],
        }
        if route_description.preview:
            document["description"] = (
                f"{document['description']}\n\nFor a preview, use {route_description.preview}.".lstrip()
            )
        body_types = {
            "application/json": route_description.body,
            "application/x-www-form-urlencoded": route_description.form,
        }
        content = {
            media_type: {"schema": self.schemas[shape]} for media_type, shape in body_types.items() if shape is not None
        }
        if content:
            document["requestBody"] = {"required": route_description.is_body_required, "content": content}
        return document

    def _build_success_response(self, status: int, shape: Any) -> dict[str, Any]:
        response: dict[str, Any] = {
            "description": HTTPStatus(status).phrase,
            "headers": _build_header_schemas("X-Request-ID"),
        }
        content = dict(
            self._build_content_entry(alternative)
            for alternative in _list_alternative_types(shape)
            if alternative is not Nothing
        )
        return response | ({"content": content} if content else {})

    def _build_content_entry(self, shape: Any) -> tuple[str, Any]:
        if isinstance(shape, NonJsonMediaType):
            # The schema of an event stream describes each event.
            return shape.value, {"schema": {"type": "object" if shape in {CycloneDx, EventStream} else "string"}}
        return "application/json", {"schema": self.schemas[shape]}

    def _build_problem_response(self, status: int) -> dict[str, Any]:
        titles = [kind.title for kind in ALL_PROBLEM_KINDS if kind.status == status]
        extra_headers = {401: ("WWW-Authenticate",), 429: ("Retry-After",), 503: ("Retry-After",)}.get(status, ())
        return {
            "description": "; ".join(titles) or HTTPStatus(status).phrase,
            "headers": _build_header_schemas("X-Request-ID", *extra_headers),
            "content": {"application/problem+json": {"schema": self.schemas[ProblemDocument]}},
        }


def _build_query_parameter(name: str, description: str, **schema: Any) -> dict[str, Any]:
    return {"name": name, "in": "query", "description": description, "schema": schema}


def _add_size_limits(params_class: type[attrs.AttrsInstance], properties: dict[str, Any]) -> None:
    """Add the size limits: the size of a text or of all texts of a list, and the number of elements."""
    for name, limit in get_field_size_limits(params_class).items():
        if name not in properties:
            continue
        if properties[name].get("type") == "array":
            properties[name] |= {
                "maxItems": limit.elements,
                "description": f"At most {limit.size} bytes for all elements together",
            }
        else:
            properties[name]["maxLength"] = limit.size
            if limit.elements:
                properties[name]["description"] = f"At most {limit.elements} elements, separated by commas"


def _convert_null_types_to_nullable(properties: dict[str, Any]) -> None:
    """Use `nullable` instead of the type null, which 3.0 does not have."""
    for schema in properties.values():
        alternatives = schema.get("anyOf", [])
        if {"type": "null"} in alternatives:
            del schema["anyOf"]
            non_null = [alternative for alternative in alternatives if alternative != {"type": "null"}]
            has_single_type = len(non_null) == 1 and "type" in non_null[0]
            # `nullable` only takes effect next to `type`, and referenced schemas are objects.
            schema |= {**(non_null[0] if has_single_type else {"type": "object", "allOf": non_null}), "nullable": True}


def _list_alternative_types(response_type: Any) -> tuple[Any, ...]:
    return response_type if isinstance(response_type, tuple) else (response_type,)


def _build_header_schemas(*names: str) -> dict[str, Any]:
    return {name: {"schema": {"type": "string"}} for name in names}
