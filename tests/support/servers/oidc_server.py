"""Runs the mock provider without its style sheet, which is on a CDN: `python oidc_server.py PORT CLAIMS...`."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from typing import Any

from jinja2 import ChoiceLoader, DictLoader
from oidc_provider_mock import User, app
from werkzeug.serving import make_server

_PAGE = '<!doctype html><html lang="en"><main>{% block content %}{{ content }}{% endblock %}</main></html>'


def main(port: int, users: Sequence[dict[str, Any]]) -> None:
    """Serve until killed."""
    os.environ["AUTHLIB_INSECURE_TRANSPORT"] = "1"
    provider = app(require_nonce=True, user_claims=[User(sub=claims.pop("sub"), claims=claims) for claims in users])
    loaders = (loader for loader in (DictLoader({"_base.html": _PAGE}), provider.jinja_env.loader) if loader)
    provider.jinja_env.loader = ChoiceLoader(list(loaders))
    make_server("127.0.0.1", port, provider, threaded=True).serve_forever()


if __name__ == "__main__":
    main(int(sys.argv[1]), [json.loads(claims) for claims in sys.argv[2:]])
