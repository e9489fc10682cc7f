from __future__ import annotations

import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.labels import (
    apply_label_changes,
    matches_label_filter,
    parse_label_filter,
    parse_labels,
    validate_labels,
)


@pytest.mark.parametrize(
    ("text", "labels"),
    [
        ("", {}),
        ("env=prod,team=web", {"env": "prod", "team": "web"}),
        ("env=prod,odd,a=b=c", {"env": "prod"}),
        (" env = prod ", {"env": "prod"}),
    ],
)
def test_labels_are_pairs(text: str, labels: dict[str, str]) -> None:
    assert parse_labels(text) == labels


@pytest.mark.parametrize("text", ["1a=b", "a-b=c", "__name__=x"])
def test_a_label_that_prometheus_would_refuse_is_refused(text: str) -> None:
    with pytest.raises(InvalidRequest, match="invalid Label Name"):
        validate_labels(text)


@pytest.mark.parametrize("text", ["team:web", "team=web;env=prod", "team=web env=prod", "production", "team=web,prod"])
def test_labels_that_are_not_pairs_are_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest, match="app=web,env=prod"):
        validate_labels(text)


def test_labels_of_a_new_request_have_one_value_each() -> None:
    validate_labels("team=web,team = web")
    with pytest.raises(InvalidRequest, match="'team' has several values"):
        validate_labels("team=web,env=prod,team=mail")


@pytest.mark.parametrize("text", ["team=web\n", "team=\x1b[2J", "team=\u202ebew"], ids=["line", "escape", "direction"])
def test_labels_of_a_new_request_are_plain_text(text: str) -> None:
    with pytest.raises(InvalidRequest, match="control characters"):
        validate_labels(text)


@pytest.mark.parametrize("text", ["", "team=web", " team=web , env=prod,", "note="])
def test_labels_with_blanks_and_without_values_are_fine(text: str) -> None:
    validate_labels(text)


@pytest.mark.parametrize(
    ("text", "add", "remove", "expected"),
    [
        ("", ["a=1"], [], "a=1"),
        ("a=1,b=2", ["a=1"], ["c"], "a=1,b=2"),
        ("a=1,b=2", ["a=3", "c=4"], ["b"], "a=3,c=4"),
        ("odd, b=2", ["a=1"], [], "odd, b=2,a=1"),
        ("a=1", [], ["a"], ""),
    ],
)
def test_label_changes_leave_other_labels_unchanged(
    text: str, add: list[str], remove: list[str], expected: str
) -> None:
    assert apply_label_changes(text, add, remove) == expected


@pytest.mark.parametrize(
    ("filters", "matches"),
    [
        ([], True),
        ([""], True),
        (["team=web"], True),
        (["team", " env = prod "], True),
        (["team="], False),
        (["team", "x"], False),
    ],
)
def test_label_filter_matches_names_or_name_value_pairs(filters: list[str], matches: bool) -> None:
    assert matches_label_filter(parse_labels("team=web,env=prod"), parse_label_filter(filters)) is matches


def test_unchanged_labels_keep_their_formatting() -> None:
    assert apply_label_changes(" team = web", ["team=web"], ["env"]) == " team = web"
