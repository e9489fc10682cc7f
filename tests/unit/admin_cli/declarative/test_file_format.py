"""Reading and writing the file of `apply`, and its JSON Schema."""

from __future__ import annotations

import json

import attrs
import jsonschema
import pytest
import yaml

from acme_manager.admin_cli.declarative import parser, yaml_syntax
from acme_manager.admin_cli.declarative.editor_schema import build_json_schema
from acme_manager.admin_cli.declarative.mistakes import InvalidFile
from acme_manager.admin_cli.declarative.model import CERTIFICATE, TEAM, TOKEN
from acme_manager.admin_cli.declarative.parser import parse_resource_file
from acme_manager.admin_cli.declarative.yaml_syntax import format_yaml
from acme_manager.domain.certificates.certificate import REQUEST_FIELDS
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.server.api.declarations import TeamDeclaration
from scripts.generators.resource_format import GENERATED
from scripts.support.markdown_pages import ROOT

TRAPS = ["no", "on", "1e3", "007", "0x1F", "1_000", "12:30", "2027-01-01", "2027-13-45", "1.10", "=", ".inf"]


def parse(text):
    sections = parse_resource_file(text, "acme.yml")
    return {section: [declaration.settings for declaration in items] for section, items in sections.items()}


def find_mistakes(text):
    with pytest.raises(InvalidFile) as caught:
        parse(text)
    return caught.value.mistakes


def test_format_has_every_setting_of_the_api():
    assert {field.api_key for field in TEAM.fields} == set(attrs.fields_dict(TeamDeclaration))
    assert {field.api_key for field in TOKEN.fields} == set(attrs.fields_dict(TokenParams)) - {"id", "keep_secret"}
    # Imported certificates can't be declared.
    assert {field.api_key for field in CERTIFICATE.fields} == {"owner", *REQUEST_FIELDS} - {"renewal_note"}


@pytest.mark.parametrize("word", TRAPS)
def test_unquoted_text_stays_as_it_is_written(word):
    (team,) = parse(f"version: 1\r\nteams:\r\n  - owner: {word}\r\n    groups: [{word}]\r\n")["teams"]
    assert (team["owner"], team["groups"]) == (word, [word])


def test_exported_text_reads_back_unchanged_in_any_parser():
    texts = [
        *TRAPS,
        "null",
        "~",
        "*.a.example",
        " a ",
        "a: b #c",
        "\u201cq\u201d",
        "a\u2028\x85\u202e\n",
        "bücher",
        "<<",
    ]
    document = {"version": 1, "teams": [{"owner": text, "groups": [text]} for text in texts]}
    text = format_yaml(document)
    assert [team["owner"] for team in parse(text)["teams"]] == texts
    assert yaml.safe_load(text) == document
    assert '"1e3"' in text


def test_export_indents_lists_below_their_keys():
    long_names = [f"{letter * 50}.example" for letter in "ab"]
    certificates = [{"san": long_names, "labels": {"tier": "- 1"}}, {"domain": "c.example", "san": ["d.example"]}]
    assert format_yaml({"version": 1, "certificates": certificates}).splitlines() == [
        "version: 1",
        "",
        "certificates:",
        "  - san:",
        *(f"      - {name}" for name in long_names),
        "    labels:",
        "      tier: '- 1'",
        "  - domain: c.example",
        "    san: [d.example]",
    ]


def test_json_is_accepted():
    texts = ["\U0001f512 bücher/", "\\ud83d\\udd12"]
    text = json.dumps({"version": 1, "teams": [{"owner": "a", "groups": texts}]}, indent="\t")
    assert parse(text)["teams"][0]["groups"] == texts


def test_anchors_and_merges_share_settings():
    text = """
    version: 1
    x-defaults: &defaults {owner: shop, issuer: le, bundle: yes, days: "30"}
    certificates:
      - {<<: *defaults, domain: a.example}
      - {domain: b.example, issuer: other, <<: [*defaults]}
    """
    first, second = parse(text)["certificates"]
    assert (first["owner"], first["issuer"], first["bundle"], first["days"]) == ("shop", "le", True, 30)
    assert second["issuer"] == "other"


def test_all_mistakes_are_reported_with_their_lines():
    text = """\
version: 1
team: []
tokens:
  - owner: shop
    name: ci
    name: cd
    scopes: [read]
    domains:
    issuers: le
    rate_limit_max_requests: 1e3
    purpose: \u201cCI\u201d
    duration: !env DAYS
  - just text
certificates:
  - owner: ""
    issuer: [le]
    domain: ${DOMAIN}
    bundle: maybe
    days: 010
    san: [a.example, "", ~]
    labels: {a: "b,c=d"}
"""
    expected = [
        (2, "team", "did you mean 'teams'?"),
        (4, "tokens[0].scope", "is missing"),
        (6, "tokens[0].name", "is set twice, first on line 5"),
        (7, "tokens[0].scopes", "did you mean 'scope'?"),
        (8, "tokens[0].domains", "has no value"),
        (9, "tokens[0].issuers", "must be a list"),
        (10, "tokens[0].rate_limit_max_requests", "must be a whole number"),
        (11, "tokens[0].purpose", "typographic quotes"),
        (12, "tokens[0].duration", "YAML tag"),
        (13, "tokens[1]", "must be a mapping"),
        (15, "certificates[0].owner", "must not be empty"),
        (16, "certificates[0].issuer", "must be text"),
        (17, "certificates[0].domain", "is a placeholder"),
        (18, "certificates[0].bundle", "must be true or false"),
        (19, "certificates[0].days", "without a leading 0"),
        (20, "certificates[0].san[1]", "must not be empty"),
        (20, "certificates[0].san[2]", "has no value"),
        (21, "certificates[0].labels.a", "must not contain"),
    ]
    mistakes = find_mistakes(text)
    assert [(mistake.line, mistake.path) for mistake in mistakes] == [(line, path) for line, path, _ in expected]
    for mistake, (_, _, message) in zip(mistakes, expected, strict=True):
        assert message in mistake.message


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("text", "line", "message"),
    [
        ("# nothing\n", 1, "the file is empty"),
        ("- a\n", 1, "must be a mapping"),
        ("teams: []\n", 1, "with 'version: 1'"),
        ("version: 2\nhosts: []\n", 1, "upgrade acme-manager"),
        ("version: 1\ncertificates:\n", 2, "or [] for an empty list"),
        ("version: 1\nteams:\n\t- owner: a\n", 3, "not with tabs"),
        ("version: 1\nteams:\n  - names: [*.example.com]\n", 3, "begins with * in quotes"),
        ("version: 1\nteams:\n\xa0\xa0- owner: a\n", 3, "no-break"),
        ("version: 1\n\nteams: [\x00]\n", 3, "U+0000"),
        ("version: 1\n---\nteams: []\n", 3, "each document"),
        ("---\n# nothing\n---\n", 1, "the file is empty"),
        ("version: 1\ntokens: [{owner: a, name: b, scope: [read], moved_from: c}]\n", 2, "as in 'a/c'"),
        ("version: 1\nteams: [{owner: a, moved_from: a/b}]\n", 2, "unknown key"),
        ("version: 1\n<<<<<<< HEAD\nteams: []\n", 3, "merge conflict"),
        ("version: 1\nteams: [&a {<<: *a}]\n", 2, "into itself"),
        pytest.param("version: 1\nteams: " + "[" * 100, 2, "nested too deeply", id="deep"),
        # Newer versions of libyaml refuse this depth themselves, with their own words.
        pytest.param("version: 1\nteams: " + "[" * 100_000, 2, "nest", id="very deep"),
    ],
)
def test_unusable_file_is_one_mistake(text, line, message):
    (mistake,) = find_mistakes(text)
    assert mistake.line == line
    assert message in mistake.message


def test_size_limit_also_applies_to_expanded_aliases(monkeypatch):
    monkeypatch.setattr(parser, "MAX_FILE_CHARACTERS", 10_000)
    assert "larger than" in find_mistakes("#" * 10_001)[0].message
    levels = "".join(f"x-{level}: &m{level} {{<<: [{f'*m{level - 1}, ' * 9}]}}\n" for level in range(1, 10))
    bomb = f"version: 1\nx-0: &m0 {{owner: a}}\n{levels}teams: [*m9]\n"
    assert "aliases expand the file" in find_mistakes(bomb)[0].message


def test_search_stops_early_in_a_file_with_too_many_mistakes_or_values(monkeypatch):
    assert len(find_mistakes("\x01\n" * 2000)) == 1000
    monkeypatch.setattr(yaml_syntax, "MAX_VALUES", 10)
    assert "split the file" in find_mistakes("version: 1\nx-a: [" + "a, " * 10 + "]")[0].message


@pytest.mark.parametrize("path", GENERATED)
def test_generated_file_is_current(path):
    assert (ROOT / path).read_text() == GENERATED[path](), "run scripts/generate"


def test_schema_refuses_mistakes():
    schema = build_json_schema()
    jsonschema.Draft7Validator.check_schema(schema)
    validator = jsonschema.Draft7Validator(schema)
    token = {"owner": "shop", "name": "ci", "scope": ["read"], "duration": "1d12h"}
    assert validator.is_valid({"version": 1, "x-anchors": {}, "tokens": [token]})
    for mistake in ({"scope": []}, {"scope": ["all"]}, {"name": "CI"}, {"duration": "90 days"}, {"ttl": "1d"}):
        assert not validator.is_valid({"version": 1, "tokens": [token | mistake]})
