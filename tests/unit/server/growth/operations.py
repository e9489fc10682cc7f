"""Generates requests for all operations and their parameters, from the OpenAPI document and the web UI's forms."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any
from urllib.parse import urlencode

import attrs
import trio.testing

from acme_manager.domain.limits.sizes import KIB, MAX_BODY_BYTES
from tests.unit.domain.discovery.samples import pem
from tests.unit.server.access.harness import STORED_DNS_CREDENTIALS, STORED_ISSUER
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.growth.elements import ElementKind, build_kind, get_expected_kinds
from tests.unit.server.growth.filled_node import OWNER, FilledNode
from tests.unit.server.web.browser import Element
from tests.unit.server.web.marked_data import ALICE
from tests.unit.server.web.routes import address_of, fill_placeholders, get_routes, post_routes

_MAX_QUERY_BYTES = 30 * KIB  # the server accepts 32 KiB with the headers
_MAX_FIELD_BYTES = MAX_BODY_BYTES - 4 * KIB
_MAX_REPEATED_FORM_FIELDS = 1950
_RESPONSE_TIMEOUT_SECONDS = 120  # in virtual time
_EXCLUDED_PATHS = {
    "/ui/events": "never ends",
    "/ui/logout": "ends the session",
    "/ui/login": "replaces the session",
}
_EXISTING = {"issuer": "test", "domain": ALICE.place["domain"]}
_NEW = {"issuer": "test", "domain": "new.example"}
_TOKEN = {"username": OWNER, "scope": ["read"]}
_SELECTION = {"issuers": ["test"], "preview": True}
_PATH_VALUES = _EXISTING | {"owner": OWNER, "token_id": "token0", "name": "host1.example", "id": "1"}
# What a request needs to get past validation. The first key that is a part of "METHOD path" applies.
_VALID_VALUES: Mapping[str, Mapping[str, Any]] = {
    "/certificate/metadata": {},
    "/certificate/rename": {"id": f"{OWNER}/test/host0.example", "new_id": f"{OWNER}/renamed", "preview": True},
    "POST /api/v1/certificate/report": {"host": "new.example"},
    "/csrs": {"owner": OWNER, "name": "bought", "domain": "new.example"},
    "/certificate/": _EXISTING | {"owner": OWNER},
    "/certificates/": _EXISTING | {"owner": OWNER, "password": "a long password"},
    "POST /api/v1/certificate": _NEW | {"owner": OWNER},
    "PUT /api/v1/certificate": _EXISTING | {"owner": OWNER},
    "/enrollments": _EXISTING | {"owner": OWNER},
    "/migrations": {"owner": OWNER, "issuer": "test"},
    "/targets/setup": _EXISTING | {"owner": OWNER},
    "/lock-out": {"owner": OWNER, "host": "host0.example", "preview": True},
    "/search": {"q": "host"},
    "/events": {"wait": 0},
    "/discovery": {"by": "scan", "id": ALICE.place["seen"], "reason": "known"},
    "/endpoints/import": {"owner": OWNER, "text": "new.example", "preview": True},
    "/endpoints/lan-names": {"certificate": f"{OWNER}/test/host0.example"},
    "/endpoints/from-certificate": {"certificate": f"{OWNER}/test/host0.example", "agent": "gateway"},
    "/endpoints": {"id": ALICE.place["endpoint"], "owner": OWNER, "address": "new.example", "agent": "gateway"},
    "/endpoint-checks": {"id": ALICE.place["endpoint"], "host": "gateway"},
    "/operations/labels": _SELECTION | {"add": ["a=b"]},
    "/operations/transfer": _SELECTION | {"to": "team0"},
    "/operations/move": _SELECTION | {"to": "bare", "allow_in_use": True},
    "/operations/": _SELECTION,
    "PUT /api/v1/issuers/": STORED_ISSUER | {"name": "stored"},
    "/dns/credentials/": STORED_DNS_CREDENTIALS | {"name": "stored"},
    "/issuers/": {"name": "private"},
    "PUT /api/v1/token": _TOKEN | {"id": "token0"},
    "POST /api/v1/token": _TOKEN,
    "DELETE /api/v1/team": {"revoke_tokens": "true"},
    "/access-review": {"user": OWNER},
    "/users/offboard": {"user": OWNER},
    "/users/readmit": {"user": OWNER},
    "/receivers/": {"name": "planted"},
    "/impact": {"action": "delete"},
    "POST /api/v1/approvals": {"issuer": "test", "domain": "new.team0.example"},
}
_VALUES_BY_PARAMETER = {
    "tokens": {"action": "revoke"},
    "dns_credentials_updates": {"action": "update"},
    "token_updates": {"action": "update"},
    "certificate_updates": {"action": "update"},
}
# Valid elements of the lists of objects. `{}` is the element's number.
_OBJECT_TEMPLATES: Mapping[str, Mapping[str, Any]] = {
    "found": {"certificate": pem(ALICE.stranger), "place": "host{}.example:443"},
    "certificates": {"owner": OWNER, "issuer": "test", "domain": "host{}.example", "fingerprint": "a"},
    "foreign": {"names": "host{}.example", "serial": "a{}", "not_after": "2030-01-01T00:00:00Z"},
    "files": {"name": "{}.pem", "base64": base64.b64encode(pem(ALICE.stranger).encode()).decode()},
    "results": {"key": "site{}", "outcome": "migrated"},
    "crls": {"issuer": "issuer{}"},
    "issuers": {"name": "new{}", "ca_dir_url": "https://ca.test/directory"},
    "dns_credentials": {"name": "new{}", "provider": "cloudflare", "zones": ["new.example"]},
    "teams": {"owner": "new{}"},
    "endpoints": {"owner": OWNER, "address": "new{}.example", "agent": "gateway"},
    "addresses": {"error": "error {}"},
    "tokens": _TOKEN | {"token_name": "name{}"},
    "certificate_updates": {"id": OWNER + "/test/host{}.example", "names": ["new.example"]},
    "dns_credentials_updates": {"id": "new{}", "zones": ["new.example"]},
    "token_updates": {"id": "host{}", "scope": ["read"], "domains": ["new.example"]},
}


@attrs.frozen(kw_only=True)
class Parameter:
    """A text or a list in the query or the body. With a `parent`, it is a field of the objects in that list."""

    name: str
    kinds: Sequence[ElementKind]
    is_in_query: bool
    is_list: bool
    max_bytes: int
    max_elements: int = MAX_BODY_BYTES
    parent: Parameter | None = None

    def __str__(self) -> str:
        return f"{self.parent}.{self.name}" if self.parent else self.name


@attrs.frozen(kw_only=True)
class Operation:
    """A request to a route, and the parameters that the route has."""

    method: str
    path: str
    query: Mapping[str, Any] = {}
    body: Mapping[str, Any] = {}
    uses_token: bool = False
    parameters: Sequence[Parameter] = ()

    def __str__(self) -> str:
        return f"{self.method} {self.path}{' with a token' if self.uses_token else ''}"

    def fill(self, parameter: Parameter, kind: ElementKind, count: int) -> Operation:
        """Return the request with `count` elements in a parameter."""
        elements = list(map(kind.build, range(count)))
        value: Any = elements if parameter.is_list else kind.separator.join(elements)
        if parameter.parent is not None:
            value = [parameter.parent.kinds[0].build(0) | {parameter.name: value}]
            parameter = parameter.parent
        if parameter.is_in_query:
            return attrs.evolve(self, query={**self.query, parameter.name: value})
        required = _select_values(_VALUES_BY_PARAMETER.get(parameter.name, {}), self.body)
        return attrs.evolve(self, body={**self.body, **required, parameter.name: value})

    def encode(self, node: FilledNode) -> dict[str, Any]:
        """Return the arguments for `send_request`."""
        if self.path.startswith("/ui/"):
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
            data = urlencode({**self.body, "form_token": node.form_token}, doseq=True, safe=",=*/")
        else:
            headers = {"Content-Type": "application/json", **(node.token_headers if self.uses_token else ADMIN)}
            data = json.dumps(self.body, separators=(",", ":"))
        return {
            "path": f"{self.path}?{urlencode(self.query, doseq=True, safe=',=*/')}",
            "method": self.method,
            "headers": headers,
            "data": None if self.method in {"GET", "DELETE"} else data,
        }


async def send_request(node: FilledNode, arguments: Mapping[str, Any]) -> int:
    """Send a request, wait for the work that continues after the response, and return the status."""
    client = node.browser._client if arguments["path"].startswith("/ui/") else node.api.client
    status = 200  # of a stream that never ends
    with trio.move_on_after(_RESPONSE_TIMEOUT_SECONDS):
        status = (await client.open(**arguments)).status_code
    await trio.testing.wait_all_tasks_blocked()
    return status


async def list_api_operations(node: FilledNode) -> list[Operation]:
    """Return each operation of the OpenAPI document, for an administrator if possible. A token repeats the reads."""
    document = await (await node.api.client.get("/swagger/doc.json")).get_json()
    operations = []
    for path, descriptions in document["paths"].items():
        for method, description in descriptions.items():
            operation = _build_api_operation(document, method.upper(), path, description)
            schemes = [name.lower() for scheme in description.get("security", ()) for name in scheme]
            accepts_token = any("bearer" in scheme for scheme in schemes)
            if accepts_token and len(schemes) > 1 and method == "get":  # the parameters are filled only once
                operations += [operation, attrs.evolve(operation, uses_token=True, parameters=())]
            else:
                operations.append(attrs.evolve(operation, uses_token=accepts_token and len(schemes) == 1))
    return operations


def _build_api_operation(document: Any, method: str, path: str, description: Any) -> Operation:
    values = next((values for part, values in _VALID_VALUES.items() if part in f"{method} {path}"), {})
    described = description.get("parameters", ())
    path_values = {entry["name"]: "x" for entry in described if entry["in"] == "path"} | _PATH_VALUES | dict(values)
    query_schemas = {entry["name"]: entry["schema"] for entry in described if entry["in"] == "query"}
    body_schemas = {}
    for content in description.get("requestBody", {}).get("content", {}).values():
        body_schemas = _resolve_schema(document, content["schema"]).get("properties", {})
    return Operation(
        method=method,
        path=path.format_map(path_values),
        query=_select_values(values, query_schemas),
        body=_select_values(values, body_schemas),
        parameters=[
            *_iter_schema_parameters(document, query_schemas, is_in_query=True),
            *_iter_schema_parameters(document, body_schemas, is_in_query=False),
        ],
    )


def _select_values(values: Mapping[str, Any], fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if name in fields}


def _resolve_schema(document: Any, schema: Any) -> Any:
    return document["components"]["schemas"][schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema


def _iter_schema_parameters(
    document: Any, schemas: Mapping[str, Any], *, is_in_query: bool, parent: Parameter | None = None
) -> Iterator[Parameter]:
    for name, schema in schemas.items():
        if schema.get("type") not in {"string", "array"} or "enum" in schema:
            continue
        item_schema = _resolve_schema(document, schema.get("items", {}))
        fields = item_schema.get("properties", {})
        kinds = get_expected_kinds(name)
        if fields:
            template = _select_values(_OBJECT_TEMPLATES.get(name, {}), fields)
            kinds = [ElementKind("objects", partial(_build_object, template))]
        elif "enum" in item_schema:
            kinds = [build_kind(item_schema["enum"][0])]
        parameter = Parameter(
            name=name,
            kinds=kinds,
            is_in_query=is_in_query,
            is_list=schema["type"] == "array",
            max_bytes=schema.get("maxLength", _MAX_QUERY_BYTES if is_in_query else _MAX_FIELD_BYTES),
            max_elements=schema.get("maxItems", MAX_BODY_BYTES),
            parent=parent,
        )
        yield parameter
        yield from _iter_schema_parameters(document, fields, is_in_query=False, parent=parameter)


def _build_object(template: Mapping[str, Any], number: int) -> dict[str, Any]:
    return {name: value.format(number) if isinstance(value, str) else value for name, value in template.items()}


async def list_ui_operations(node: FilledNode) -> list[Operation]:
    """Return each route of the web UI, with the fields of the forms that lead to the route."""
    forms: dict[tuple[str, str], list[Element]] = {}
    samples = []
    for path, page in get_routes(node.api):
        if f"/ui/{path}" not in _EXCLUDED_PATHS:
            samples.append(("GET", path, page.query))
            _collect_forms((await node.browser.get(address_of(path, page, ALICE.place))).root, forms)
    for path, post in post_routes(node.api):
        if f"/ui/{path}" not in _EXCLUDED_PATHS:
            samples.append(("POST", path, post.fields))
            fields = fill_placeholders(post.fields, ALICE.place) | {"form_token": node.form_token}
            with node.undo_changes():
                _collect_forms((await node.browser.post(path, fields)).root, forms)
                await trio.testing.wait_all_tasks_blocked()
    return [
        _build_ui_operation(method, path, fill_placeholders(sample, ALICE.place), forms.get((method, path), []))
        for method, path, sample in samples
    ]


def _collect_forms(page: Element, forms: dict[tuple[str, str], list[Element]]) -> None:
    for form in page.all("form"):
        method = form.attributes.get("method", "get").upper()
        button_actions = (button.attributes.get("formaction") for button in form.all("button"))
        for action in filter(None, (form.attributes.get("action"), *button_actions)):
            forms.setdefault((method, action.partition("#")[0].partition("?")[0]), []).append(form)


def _build_ui_operation(method: str, path: str, sample: Mapping[str, str], forms: Sequence[Element]) -> Operation:
    is_list_by_name = dict.fromkeys(sample, False)
    for form in forms:
        for field in (*form.all("input"), *form.all("textarea"), *form.all("select")):
            if field.attributes.get("name", "form_token") != "form_token":
                is_list_by_name[field["name"]] = field.attributes.get("type") == "checkbox"
    parameters = [
        Parameter(
            name=name,
            kinds=get_expected_kinds(name),
            is_in_query=method == "GET",
            is_list=is_list,
            max_bytes=_MAX_QUERY_BYTES if method == "GET" else _MAX_FIELD_BYTES,
            max_elements=_MAX_REPEATED_FORM_FIELDS if is_list else MAX_BODY_BYTES,
        )
        for name, is_list in is_list_by_name.items()
    ]
    if method == "GET":
        return Operation(method=method, path=f"/ui/{path}", query=sample, parameters=parameters)
    return Operation(method=method, path=f"/ui/{path}", body=sample, parameters=parameters)
