"""`/swagger`: the OpenAPI document, and Swagger UI."""

from __future__ import annotations

import flask_swagger_ui
import trio
from quart import Blueprint, Response, abort, current_app

from acme_manager.server.http_server.openapi import build_openapi_document
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response

routes = Blueprint("swagger", __name__, url_prefix="/swagger")
_OPENAPI_EXTENSION = "acme_manager.openapi"
_SWAGGER_DIRECTORY = trio.Path(flask_swagger_ui.__file__).with_name("dist")
# An allow-list, so that no path from a request reaches the file system.
_SWAGGER_ASSET_TYPES = {
    "swagger-ui.css": "text/css; charset=utf-8",
    "swagger-ui-bundle.js": "text/javascript; charset=utf-8",
    "favicon-16x16.png": "image/png",
    "favicon-32x32.png": "image/png",
}
_SWAGGER_PAGE = """<!doctype html>
<html lang=en>
<meta charset=utf-8>
<title>ACME Manager: API</title>
<link rel=stylesheet href=swagger-ui.css>
<link rel=icon type=image/png href=favicon-32x32.png>
<div id=swagger-ui></div>
<script src=swagger-ui-bundle.js></script>
<script src=start.js></script>
</html>
"""
_SWAGGER_START_SCRIPT = (
    'SwaggerUIBundle({url: "doc.json", dom_id: "#swagger-ui", deepLinking: true, validatorUrl: null});\n'
)
# The UI sets style attributes and has its icons in data URLs; everything else comes from this server.
_SWAGGER_SECURITY_HEADERS = {
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; "
    "img-src 'self' data:; connect-src 'self'; frame-ancestors 'none'; base-uri 'none'",
}


@routes.get("", defaults={"folder": "swagger/"})
@routes.get("/", defaults={"folder": ""})
async def redirect_to_swagger_ui(folder: str) -> Response:
    """Redirect to the Swagger UI. The URL is relative, so that it works under any path prefix."""
    return Response(b"", 302, headers={"Location": f"{folder}index.html"})


@routes.get("/index.html")
async def show_swagger_ui() -> Response:
    """Return the Swagger UI."""
    return Response(_SWAGGER_PAGE, headers=_SWAGGER_SECURITY_HEADERS, content_type="text/html; charset=utf-8")


@routes.get("/doc.json")
async def show_openapi_document() -> Response:
    """Return the OpenAPI document."""
    # Without `servers`, routes are relative to the host. Not all clients resolve a relative URL in `servers`.
    may_have_prefix = current_request().may_have_proxy_path_prefix(current_services().settings.config.ui.external_url)
    extensions = current_app.extensions
    if _OPENAPI_EXTENSION not in extensions:  # building it blocks the event loop, and anyone may request it
        extensions[_OPENAPI_EXTENSION] = build_openapi_document(current_app)
    return json_response(extensions[_OPENAPI_EXTENSION] | ({"servers": [{"url": ".."}]} if may_have_prefix else {}))


@routes.get("/<file>")
async def serve_swagger_asset(file: str) -> Response:
    """Return a file of the Swagger UI."""
    if file == "start.js":
        return Response(_SWAGGER_START_SCRIPT, content_type="text/javascript; charset=utf-8")
    if file not in _SWAGGER_ASSET_TYPES:
        abort(404)
    content = await (_SWAGGER_DIRECTORY / file).read_bytes()
    return Response(content, headers={"Cache-Control": "max-age=86400"}, content_type=_SWAGGER_ASSET_TYPES[file])
