from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import timedelta
from urllib.parse import urlencode

import attrs
import pytest
from msgspec.structs import replace
from quart import Response

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import Certificate, certificate_to_json
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.text.go_json import encode_go_json
from acme_manager.domain.times import format_go_time
from acme_manager.server.actions.certificates.listing import SORTABLE_FIELDS
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import NOW

PATH = "/api/v1/certificate/metadata"


@pytest.fixture
async def api() -> AsyncIterator[Api]:
    async with open_api() as opened:
        certificates = [
            Certificate(owner="alice", issuer="a", domain="one.example", labels="team=x,env=prod", updated_at=3),
            Certificate(owner="alice", issuer="a", domain="two.example", labels="team=y", updated_at=1),
            Certificate(owner="alice", issuer="b", domain="one.example", san="WWW.one.example", updated_at=2),
            Certificate(
                owner="alice", issuer="b", domain="web.example", name="web", expires="2027-01-01 00:00:00 +0000 UTC"
            ),
            Certificate(owner="alicia", issuer="b", domain="other.example"),
        ]
        for certificate in certificates:
            opened.harness.state.certificates.put(certificate.id.key, certificate)
        yield opened


async def search_certificates(api: Api, query: str) -> list[str]:
    response = await api.client.get(f"{PATH}{query}", headers=api.token(Scope.CREATE))
    assert response.status_code == 200, await response.get_data(as_text=True)
    records = await response.get_json()
    assert isinstance(records, list)
    assert response.headers["Owner"] == "alice"
    return [f"{record['issuer']}/{record['domain']}" for record in records]


async def test_any_token_lists_all_certificates_of_its_owner(api: Api) -> None:
    assert await search_certificates(api, "") == ["a/one.example", "a/two.example", "b/one.example", "b/web.example"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("?issuer=b", ["b/one.example", "b/web.example"]),
        ("?domain=one.example", ["a/one.example", "b/one.example"]),
        ("?name=web", ["b/web.example"]),
        ("?issuer=a&domain=one.example", ["a/one.example"]),
        ("?issuer=b&domain=web.example&name=web", ["b/web.example"]),
        ("?issuer=nobody", []),
        ("?q=www", ["b/one.example"]),
        ("?q=TWO", ["a/two.example"]),
        ("?label=team", ["a/one.example", "a/two.example"]),
        ("?label=team=x", ["a/one.example"]),
        ("?label=team&label=env=prod", ["a/one.example"]),
        ("?label=team=", []),
        ("?sort=updated_at", ["b/web.example", "a/two.example", "b/one.example", "a/one.example"]),
        ("?sort=-updated_at&limit=1", ["a/one.example"]),
        ("?sort=-expires&limit=1", ["b/web.example"]),
        ("?limit=2&offset=3", ["b/web.example"]),
        ("?limit=2&offset=9", []),
        ("?limit=", ["a/one.example", "a/two.example", "b/one.example", "b/web.example"]),
        ("?limit=0&label=", ["a/one.example", "a/two.example", "b/one.example", "b/web.example"]),
        ("?unknown=1&issuer=b", ["b/one.example", "b/web.example"]),
    ],
)
async def test_filters_order_and_page_narrow_the_list(api: Api, query: str, expected: list[str]) -> None:
    assert await search_certificates(api, query) == expected


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "printed",
    [
        "0A:5C:00:12:F9:5C:6A:8B:9D",  # by browsers
        "0a:5c:00:12:f9:5c:6a:8b:9d",  # by `openssl x509 -text`
        "serial=0A5C0012F95C6A8B9D",  # by `openssl x509 -serial`
        "0a 5c 00 12 f9 5c 6a 8b 9d",  # by Windows
        "0xa5c0012f95c6a8b9d",
    ],
)
async def test_a_serial_number_is_found_as_any_tool_prints_it(api: Api, printed: str) -> None:
    certificate = Certificate(owner="alice", issuer="a", domain="numbered.example", serial="a5c0012f95c6a8b9d")
    api.harness.state.certificates.put(certificate.id.key, certificate)
    assert await search_certificates(api, f"?{urlencode({'q': printed})}") == ["a/numbered.example"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("?domain=One.Example", ["a/one.example", "b/one.example"]),
        ("?domain=https://one.example./", ["a/one.example", "b/one.example"]),
        ("?domain=m%C3%BCnchen.example", ["a/xn--mnchen-3ya.example"]),
        ("?domain=xn--mnchen-3ya.example", ["a/xn--mnchen-3ya.example"]),
        ("?issuer=a&domain=M%C3%9CNCHEN.example", ["a/xn--mnchen-3ya.example"]),
        ("?domain=old.example", ["a/Old.Example"]),
        ("?issuer=a&domain=Old.Example", ["a/Old.Example"]),
        ("?domain=no%20name", []),
        ("?q=M%C3%BCnch", ["a/xn--mnchen-3ya.example"]),
        ("?q=Mu%CC%88nch", ["a/xn--mnchen-3ya.example"]),  # a combining accent, as in file names on macOS
        ("?q=xn--mnch", ["a/xn--mnchen-3ya.example"]),
    ],
)
async def test_names_are_found_whatever_their_spelling(api: Api, query: str, expected: list[str]) -> None:
    for domain in ("xn--mnchen-3ya.example", "Old.Example"):  # the second domain was stored by another program
        certificate = Certificate(owner="alice", issuer="a", domain=domain)
        api.harness.state.certificates.put(certificate.id.key, certificate)
    assert await search_certificates(api, query) == expected


@pytest.mark.exhaustive
@pytest.mark.parametrize("sort", SORTABLE_FIELDS)
async def test_every_documented_sort_order_works(api: Api, sort: str) -> None:
    assert sorted(await search_certificates(api, f"?sort={sort}")) == sorted(
        await search_certificates(api, f"?sort=-{sort}")
    )


async def test_lookup_by_issuer_and_domain_reports_no_match(api: Api) -> None:
    response = await api.client.get(f"{PATH}?issuer=b&domain=web.example", headers=api.token())
    assert response.status_code == 404
    assert (await response.get_json())["type"] == "/problems/certificate-not-found"


async def test_versions_are_read_for_a_hundred_certificates_at_most(api: Api) -> None:
    caller = api.token()
    await api.client.post("/api/v1/certificate", json={"issuer": "test", "domain": "new.example"}, headers=caller)
    (record,) = await (await api.client.get(f"{PATH}?issuer=test&versions=true", headers=caller)).get_json()
    assert [(version["version"], version["valid"]) for version in record["versions"]] == [(1, True)]
    for number in range(100):
        certificate = Certificate(owner="alice", issuer="c", domain=f"{number}.example")
        api.harness.state.certificates.put(certificate.id.key, certificate)
    assert (await api.client.get(f"{PATH}?issuer=c&versions=true", headers=caller)).status_code == 200
    refused = await api.client.get(f"{PATH}?versions=true", headers=caller)
    assert (refused.status_code, "at most 100 certificates" in await refused.get_data(as_text=True)) == (400, True)


async def test_pages_have_link_and_total_headers(api: Api) -> None:
    response = await api.client.get(f"{PATH}?limit=1&offset=1&sort=domain&label=team", headers=api.token())
    assert response.headers["X-Total-Count"] == "2"
    assert response.headers["Link"] == (
        f'<{PATH}?limit=1&sort=domain&label=team&offset=0>; rel="first", '
        f'<{PATH}?limit=1&sort=domain&label=team&offset=0>; rel="prev", '
        f'<{PATH}?limit=1&sort=domain&label=team&offset=1>; rel="last"'
    )


def next_page(answer: Response) -> str:
    links = [part.split("; ") for part in answer.headers["Link"].split(", ")]
    return next((target.strip("<>") for target, rel in links if rel == 'rel="next"'), "")


@pytest.mark.exhaustive
@pytest.mark.parametrize("sort", ["", *SORTABLE_FIELDS, *(f"-{name}" for name in SORTABLE_FIELDS)])
async def test_pagination_skips_nothing_during_inserts_and_deletes(api: Api, sort: str) -> None:
    certificates, seen = api.harness.state.certificates, []
    initial_keys = {key for key, certificate in certificates.items() if certificate.owner == "alice"}
    url = f"{PATH}?limit=1&sort={sort}"
    while url:
        response = await api.client.get(url, headers=api.token())
        (certificate,) = await response.get_json()
        seen.append(f"alice/{certificate.get('name') or certificate['issuer'] + '/' + certificate['domain']}")
        certificates.remove(seen[-1])
        url = next_page(response)
    assert len(seen) == len(initial_keys)
    assert set(seen) == initial_keys


@pytest.mark.exhaustive
@pytest.mark.parametrize("step", [11, 1000])
@pytest.mark.parametrize("sort", ["expires", "renewal_date", "updated_at", "renewal_count"])
async def test_pagination_lists_each_certificate_once_during_renewals(api: Api, sort: str, step: int) -> None:
    certificates = api.harness.state.certificates
    initial_keys = [key for key, certificate in certificates.items() if certificate.owner == "alice"]

    def renew(key: str, days: int, changed: int) -> None:
        at, certificate = format_go_time(NOW + timedelta(days=days)), certificates.get(key)
        assert certificate is not None
        facts = {"expires": at, "renewal_date": at, "renewal_count": days, "issued_at": changed, "updated_at": changed}
        certificates.put(key, replace(certificate, **facts))

    for number, key in enumerate(initial_keys):
        renew(key, 10 * number, number)
    seen, url = list[str](), f"{PATH}?limit=2&sort={sort}"
    while url and len(seen) <= len(initial_keys):
        response = await api.client.get(url, headers=api.token())
        for certificate in await response.get_json():
            seen.append(f"alice/{certificate.get('name') or certificate['issuer'] + '/' + certificate['domain']}")
            renew(seen[-1], 10 * len(seen) + step, 100 + len(seen))
        url = next_page(response)
    assert seen == initial_keys


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "query", ["limit=-1", "limit=x", "limit=1e3", "offset=-1", "offset=%EF%BC%99", "sort=csr", "after=x"]
)
async def test_invalid_parameter_is_named(api: Api, query: str) -> None:
    response = await api.client.get(f"{PATH}?{query}", headers=api.token())
    document = await response.get_json()
    name = query.partition("=")[0]
    assert response.status_code == 400
    assert document["complaints"][0]["field"] == name
    assert f"'{name}' must be" in document["error"]


async def test_malformed_stored_labels_match_nothing(api: Api) -> None:
    odd = Certificate(owner="alice", issuer="c", domain="odd.example", labels="not-a-name=1,team=x")
    api.harness.state.certificates.put(odd.id.key, odd)
    assert await search_certificates(api, "?label=team=x") == ["a/one.example"]


async def test_cached_list_entry_tracks_record_warnings_and_renewal(api: Api) -> None:
    state, services = api.harness.state, api.services
    issuer = services.settings.issuers["test"]

    async def lines() -> bytes:
        response = await api.client.get(PATH, headers=api.token())
        return bytes(await response.get_data())

    def expected() -> bytes:
        certificates = [certificate for key, certificate in state.certificates.items() if key.startswith("alice/")]
        marks = [
            dict(services.certificates.actions.get_warning_fields(certificate, CertificateAccessFilter("alice")))
            for certificate in certificates
        ]
        renewals = [{"renewal": services.renewal.plans.describe_renewal(certificate)} for certificate in certificates]
        return encode_go_json(
            [
                certificate_to_json(certificate) | mark | renewal
                for certificate, mark, renewal in zip(certificates, marks, renewals, strict=True)
            ]
        )

    def publish(name: str, **facts: str) -> None:
        state.publish_certificate(Certificate(owner="alice", issuer="a", domain="new.example", name=name, **facts))

    seen = {await lines()}
    for change in (
        lambda: publish("new", labels="team=a&b<c>\u2028"),
        lambda: publish("new", labels="team=\u00fc"),
        lambda: publish("NEW"),  # differs only in case
        lambda: state.publish_renewal_state("alice/new", RenewalState(failures=1, error="<no>")),
        lambda: state.unpublish_certificate("alice/NEW"),
        lambda: services.settings.apply_config(attrs.evolve(services.settings.config, issuers={"a": issuer})),
    ):
        change()
        text = await lines()
        assert text == expected()
        assert text not in seen
        seen.add(text)
    assert b'"lookalikes":["new"]' in b"".join(seen)


async def test_cached_list_entries_expire_and_are_rebuilt(api: Api) -> None:
    headers, plans = api.token(Scope.CREATE), api.services.renewal.plans
    before = await (await api.client.get(PATH, headers=headers)).get_data()
    await plans.evict_idle_cache()
    assert plans._list_cache
    assert plans._listed_at is not None
    plans._listed_at -= timedelta(hours=2)
    await plans.evict_idle_cache()
    assert not plans._list_cache
    assert await (await api.client.get(PATH, headers=headers)).get_data() == before
