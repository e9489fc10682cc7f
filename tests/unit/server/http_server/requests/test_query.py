"""Query strings are decoded from their structs, by one parser."""

from __future__ import annotations

import ast
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import pytest
from quart_trio import QuartTrio

import acme_manager
from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.token import Scope
from acme_manager.server.http_server.openapi import build_openapi_document
from acme_manager.server.http_server.requests.query import (
    DEFAULT_IF_INVALID,
    VALUE_REQUIRED,
    describe_choices,
    parse_query,
)
from tests.unit.server.access.caller import Caller
from tests.unit.server.access.harness import DOMAIN, HOST, open_scene

pytestmark = pytest.mark.exhaustive

PACKAGE = Path(acme_manager.__file__).parent / "server"

RAW_QUERY_READERS = {
    "http_server/requests/query.py: parse_query",
    "http_server/requests/query.py: has_other_parameters",
    "http_server/requests/query.py: list_sent_parameters",
    # These functions check, redact or pass on all parameters, and interpret none.
    "http_server/app.py: dispatch_request",
    "http_server/app.py: redirect_to_https_or_refuse",
    "http_server/requests/ignored_input.py: _is_body_redundant",
    "http_server/requests/ignored_input.py: _reject_ignored_query_parameters",
    "http_server/requests/ignored_input.py: list_ignored_query_parameters",
    "http_server/forwarding/leader_client.py: build_forwarded_request",
    "http_server/requests/refusals.py: collect_refused_parameters",
    "http_server/requests/request.py: _iter_url_and_name_values",
    "web/rendering/page.py: render_error_page",
    "web/rendering/forms.py: __call__",  # a link can prefill any field of a form
}


class ExampleQuery(msgspec.Struct, frozen=True, kw_only=True):
    text: str | None = None
    flag: bool | None = None
    strict_flag: Annotated[bool, VALUE_REQUIRED] = False
    count: Annotated[int, msgspec.Meta(ge=1, le=100)] = 10
    lenient_count: Annotated[int, DEFAULT_IF_INVALID] = 0
    seconds: Annotated[float, msgspec.Meta(ge=0, le=300)] = 25
    color: Annotated[str, describe_choices("A color", ("red", "green"))] = ""
    format: Literal["json", "csv"] = "json"
    scopes: Sequence[Scope] = msgspec.field(default=(), name="scope")


async def decode(query_string: str) -> ExampleQuery:
    async with QuartTrio(__name__).test_request_context(f"/?{query_string}"):
        return parse_query(ExampleQuery)


@pytest.mark.parametrize(
    ("query_string", "fields"),
    [
        ("unknown=1&flag=&count=&seconds=&color=&format=&lenient_count=x", {}),
        ("text=", {"text": ""}),
        ("text=+a,b+&text=second", {"text": " a,b "}),
        *((f"flag={spelling}", {"flag": True}) for spelling in ("true", "True", "1", "yes", "+YES+")),
        *((f"flag={spelling}", {"flag": False}) for spelling in ("false", "FALSE", "0", "no")),
        *((f"count={spelling}", {"count": 7}) for spelling in ("7", "0000000007", "+7+")),
        *((f"seconds={spelling}", {"seconds": 0.5}) for spelling in ("0.5", ".5", "5e-1")),
        ("color=red&format=csv", {"color": "red", "format": "csv"}),
        ("scope=read&scope=&scope=create", {"scopes": [Scope.READ, Scope.CREATE]}),
    ],
)
async def test_accepted_spellings(query_string: str, fields: dict[str, Any]) -> None:
    assert await decode(query_string) == ExampleQuery(**fields)


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("flag", ("perhaps", "2", "+")),
        ("strict_flag", ("",)),
        ("count", ("0", "101", "-1", "1e1", "1_0", "%EF%BC%99", "9" * 5000)),
        ("seconds", ("nan", "inf", "-1", "301", "soon")),
        ("color", ("RED",)),
        ("format", ("xml",)),
        ("scope", ("read&scope=everything",)),
    ],
)
async def test_invalid_value_is_refused_with_the_name_of_its_parameter(name: str, values: Sequence[str]) -> None:
    for value in values:
        with pytest.raises(InvalidRequest, match=f"^'{name}' must be .{{,100}}$"):
            await decode(f"{name}={value}")


async def test_routes_enforce_the_parameter_types_in_the_openapi_document(tmp_path: Path) -> None:
    checked = 0
    async with open_scene(tmp_path) as scene:
        document = build_openapi_document(scene.acme_test_server.http.app)
        token_id = (await Caller(scene).get("/token"))[0]["id"]
        for template, operations in document["paths"].items():
            for method, operation in operations.items():
                schemas = {
                    entry["name"]: entry["schema"] for entry in operation["parameters"] if entry["in"] == "query"
                }
                is_only_for_tokens = template.startswith("/api/v1/events")
                if "requestBody" in operation or is_only_for_tokens:
                    continue
                lookup = {"owner": "shop", "issuer": "test", "domain": DOMAIN}
                valid = "".join(f"{name}={value}&" for name, value in lookup.items() if name in schemas)
                for name, schema in schemas.items():
                    if "enum" in schema or schema.get("type") in {"boolean", "integer", "number"}:
                        url = f"{template.format(**lookup, name=HOST, token_id=token_id)}?{valid}{name}=nonsense"
                        headers = await scene.credentials(Caller(scene).principal, "/api/")
                        response = await scene.acme_test_server.http.app.test_client().open(
                            url, method=method, headers=headers
                        )
                        assert response.status_code == 400, url
                        assert f"'{name}' must be" in await response.get_data(as_text=True), url
                        checked += 1
    assert checked > 50


def reads_raw_query(node: ast.AST) -> bool:
    if not isinstance(node, ast.Attribute) or not isinstance(node.ctx, ast.Load):
        return False
    is_of_request = ast.unparse(node.value) in {"request", "current_request()"}
    return node.attr in {"args", "query_string", "full_path"} or (is_of_request and node.attr == "values")


def test_no_handler_parses_the_query_string_itself() -> None:
    readers = set()
    paths = [path for name in ("api", "web", "actions", "http_server") for path in (PACKAGE / name).rglob("*.py")]
    for path in (*paths, PACKAGE / "acme_server/api.py"):
        for statement in ast.parse(path.read_text()).body:
            for definition in statement.body if isinstance(statement, ast.ClassDef) else [statement]:
                if any(map(reads_raw_query, ast.walk(definition))):
                    readers.add(f"{path.relative_to(PACKAGE)}: {getattr(definition, 'name', '')}")
    assert readers == RAW_QUERY_READERS, "declare the parameters in a struct, and call parse_query"
