"""The rules with which nginx and Apache redirect port 80 to HTTPS. Each function gets a regular expression for names.

After status 301, a client repeats any request as a GET without its body. Other methods than GET and HEAD therefore get
status 308, which some old browsers and crawlers don't follow.

Only challenges, requests without `Host`, and requests that have reached a proxy with TLS stay on port 80. Any further
exception would bypass the rules of HTTPS, such as client certificates. A challenge is therefore matched as a whole: a
path that only starts like a challenge can continue with `../`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from http import HTTPStatus

from acme_manager.agent.web_config.model import HTTP_PORT
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH, PASS_MARKER

_STATUS_BY_METHOD_PATTERN = {"(?:GET|HEAD)": HTTPStatus.MOVED_PERMANENTLY, "[^ ]+": HTTPStatus.PERMANENT_REDIRECT}
_CHALLENGE_TARGET = f"{ACME_CHALLENGE_PATH.replace('.', '[.]')}[A-Za-z0-9_-]+(?:[?]{PASS_MARKER})?"
_SECURE_PROTOCOL = "(?i:https|wss)"  # at the start of `X-Forwarded-Proto`, to which each further proxy may append
_OPTIONAL_ORIGIN = "(?:[A-Za-z]+://[^/? ]*)?"  # a request line may have a whole URL
_BODY_KEEPING_STATUS = re.compile(rf"(?:return |R=){HTTPStatus.PERMANENT_REDIRECT.value}\b")


def format_nginx_rules(names_pattern: str) -> Sequence[str]:
    """Return the lines for a `server` block. Without the header `Host`, `$host` is the site's own name."""
    lines = [
        'set $acme_manager_request "$server_port $request_method $host$request_uri $http_host $http_x_forwarded_proto";'
    ]
    for methods, status in _STATUS_BY_METHOD_PATTERN.items():
        pattern = f"^{HTTP_PORT} {methods} ({names_pattern})(?!{_CHALLENGE_TARGET} )/[^ ]* [^ ]+ (?!{_SECURE_PROTOCOL})"
        lines += [
            f'if ($acme_manager_request ~ "{pattern}") {{',
            f"    return {status.value} https://$host$request_uri;",
            "}",
        ]
    return lines


def format_apache_rules(names_pattern: str) -> Sequence[str]:
    """Return the lines for a virtual host.

    Unlike a conditional `Redirect`, a rewrite rule applies before a site asks for a password. The engine is switched on
    only for the redirected requests, because it would activate the site's disabled rules. The path is taken from the
    request line, which keeps its encoding. With `UseCanonicalName`, SERVER_NAME would not be the requested name.
    """
    conditions = [
        f"%{{SERVER_PORT}} -eq {HTTP_PORT}",
        f"%{{HTTP:X-Forwarded-Proto}} !~ m#^{_SECURE_PROTOCOL}#",
        f"%{{THE_REQUEST}} =~ m#^[^ ]+ +(?!{_OPTIONAL_ORIGIN}{_CHALLENGE_TARGET} )(?:/|[A-Za-z]+://)#",
        f"%{{HTTP_HOST}} =~ m#^({names_pattern})[.]?(:[0-9]*)?$#i",
    ]
    expression = " && ".join(conditions)
    lines = [
        "<IfModule mod_rewrite.c>",
        f"    <If \"%{{HTTPS}} == 'off' && {expression}\">",
        "        RewriteEngine on",
        "    </If>",
    ]
    for methods, status in _STATUS_BY_METHOD_PATTERN.items():
        host_and_path = f"^([^: ]+)[^ ]* {methods} +{_OPTIONAL_ORIGIN}([^? ]*)"
        lines += [
            "    RewriteCond %{HTTPS} =off",
            f'    RewriteCond expr "{expression}"',
            f'    RewriteCond "%{{HTTP_HOST}} %{{THE_REQUEST}}" "{host_and_path}"',
            f"    RewriteRule ^ https://%1%2 [R={status.value},NE,END]",
        ]
    return [*lines, "</IfModule>"]


def are_rules_outdated(rules: str) -> bool:
    """Return True for the rules of release 0.7.0 or earlier, which answer every method with status 301."""
    return _BODY_KEEPING_STATUS.search(rules) is None
