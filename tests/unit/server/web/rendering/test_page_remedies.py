"""The remedies that the web UI shows for errors (acme_manager/server/http_server/responses/problem_kinds.py)."""

from __future__ import annotations

import re

from acme_manager.server.http_server.responses.problem_kinds import ALL_PROBLEM_KINDS

FOR_PROGRAMS = re.compile(
    r"`|\b(GET|PUT|POST|DELETE|Retry-After|Authorization|complaints|issuer_problem)\b|/api/|/ready|/ring"
)


def test_ui_remedies_do_not_mention_api_details() -> None:
    for kind in ALL_PROBLEM_KINDS:
        remedy, _, _ = kind.remedy.partition("For administrators")
        assert kind.title
        assert not FOR_PROGRAMS.search(kind.title + remedy), kind.slug
