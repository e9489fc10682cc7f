from __future__ import annotations

import base64
from datetime import timedelta
from typing import Any

import attrs
import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from acme_manager.common.errors import AcmeProblemDocument, IssuanceFailed, RateLimited
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Scope
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import MovableClock

PATH = "/api/v1/certificate"
REQUEST_BODY = {"domain": "example.com", "issuer": "test"}


def csr(*names: str) -> str:
    builder = x509.CertificateSigningRequestBuilder().subject_name(
        x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, names[0])])
    )
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name) for name in names]), False)
    signed = builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
    return base64.b64encode(signed.public_bytes(serialization.Encoding.PEM)).decode()


@pytest.mark.exhaustive
async def test_update_and_delete_report_certificates_still_valid() -> None:
    async with open_api() as api:
        caller, client = api.token(), api.client
        await client.post(PATH, json=REQUEST_BODY, headers=caller)
        labelled = await client.put(PATH, json=REQUEST_BODY | {"labels": "a=b"}, headers=caller)
        assert "still_valid" not in await labelled.get_json()
        still_valid = (await (await client.put(PATH, json=REQUEST_BODY | {"days": 30}, headers=caller)).get_json())[
            "still_valid"
        ]
        assert still_valid.startswith(
            '1 earlier version is still valid at the CA; the same request with "revoke": true'
        )
        revoked = await client.put(PATH, json=REQUEST_BODY | {"days": 30, "revoke": True}, headers=caller)
        assert "still_valid" not in await revoked.get_json()
        await client.put(PATH, json=REQUEST_BODY, headers=caller)
        left = (await client.delete(f"{PATH}/test/example.com", headers=caller)).headers["Still-Valid"]
        assert left == "2 versions are still valid at the CA; the same request with revoke=true revokes them"
        await client.post(PATH, json=REQUEST_BODY, headers=caller)
        deleted = await client.delete(f"{PATH}/test/example.com?revoke=true", headers=caller)
        assert (deleted.status_code, "Still-Valid" in deleted.headers) == (204, False)
        for never in ("a.example", "a%0Ab", ".."):
            assert (await client.delete(f"{PATH}/test/{never}", headers=caller)).status_code == 404


async def test_a_response_names_the_fields_that_were_ignored() -> None:
    async with open_api() as api:
        caller, client = api.token(), api.client
        created = await client.post(
            PATH, json=REQUEST_BODY | {"sans": "a.example.com", "keyType": "x", "é\n": 1}, headers=caller
        )
        assert (created.status_code, created.headers["Ignored-Fields"]) == (201, "sans, keyType, é?")
        assert "Ignored-Fields" not in (await client.put(PATH, json=REQUEST_BODY, headers=caller)).headers


async def test_a_certificate_is_created_read_changed_and_deleted() -> None:
    async with open_api() as api:
        caller, client = api.token(), api.client
        created = await client.post(PATH, json=REQUEST_BODY | {"csr": csr("example.com")}, headers=caller)
        assert created.status_code == 201
        assert created.headers["Owner"] == "alice"
        assert created.content_type == "application/json"
        text = await created.get_data(as_text=False)
        record = await created.get_json()
        assert not text.endswith(b"\n")
        assert b'": ' not in text
        assert list(record)[:2] == ["domain", "issuer"]
        assert list(record)[-3:] == ["cert", "ca_issuer", "url"]
        assert "san" not in record
        assert record["cert"].startswith("-----BEGIN CERTIFICATE-----")

        read = await client.get(f"{PATH}/test/example.com", headers=caller)
        assert (read.status_code, (await read.get_json())["cert"]) == (200, record["cert"])

        changed = await client.put(PATH, json=REQUEST_BODY | {"csr": record["csr"], "labels": "team=a"}, headers=caller)
        assert changed.status_code == 200
        assert (await changed.get_json())["labels"] == "team=a"
        assert (await changed.get_json())["cert"] == record["cert"]

        deleted = await client.delete(f"{PATH}/test/example.com", headers=caller)
        assert (deleted.status_code, await deleted.get_data()) == (204, b"")
        assert (await client.get(f"{PATH}/test/example.com", headers=caller)).status_code == 404


async def test_certificate_is_addressable_by_name() -> None:
    async with open_api() as api:
        caller, client = api.token(), api.client
        assert (await client.post(PATH, json=REQUEST_BODY | {"name": "web"}, headers=caller)).status_code == 201
        for path in (f"{PATH}/web", f"{PATH}/any/thing?name=web"):
            response = await client.get(path, headers=caller)
            assert (response.status_code, (await response.get_json())["name"]) == (200, "web")
        assert (await client.get(f"{PATH}/test/example.com", headers=caller)).status_code == 404
        assert (await client.delete(f"{PATH}/any/thing?name=web", headers=caller)).status_code == 204
        assert (await client.get(f"{PATH}/web", headers=caller)).status_code == 404


@pytest.mark.exhaustive
async def test_delete_accepts_all_spellings_of_revoke() -> None:
    async with open_api() as api:
        caller, client = api.token(), api.client
        for query, revoked in (
            ("", 0),
            ("?revoke=0", 0),
            ("?revoke=True", 1),
            ("?revoke=1", 2),
        ):
            assert (await client.post(PATH, json=REQUEST_BODY, headers=caller)).status_code == 201
            refused = await client.delete(f"{PATH}/test/example.com?revoke=ture", headers=caller)
            assert (refused.status_code, (await refused.get_json())["complaints"][0]["field"]) == (400, "revoke")
            assert (await client.delete(f"{PATH}/test/example.com{query}", headers=caller)).status_code == 204
            assert len(api.harness.ca.revoked) == revoked


_WISHED = {"issuer": "test", "domain": "example.com", "name": ""}
_NOTHING = {"issuer": "test", "domain": "nothing.example", "name": ""}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("method", "path", "scope", "names"),
    [
        ("POST", PATH, Scope.CREATE, _WISHED),
        ("PUT", PATH, Scope.UPDATE, _WISHED),
        ("POST", f"{PATH}/renew", Scope.UPDATE, _WISHED),
        ("POST", f"{PATH}/check", Scope.CREATE, _WISHED),
        ("GET", f"{PATH}/test/nothing.example", Scope.READ, _NOTHING),
        ("GET", f"{PATH}/nothing", Scope.READ, {"name": "nothing"}),
        ("GET", f"{PATH}/attempts?issuer=test&domain=nothing.example", Scope.READ, _NOTHING),
        ("DELETE", f"{PATH}/test/nothing.example", Scope.DELETE, _NOTHING),
        ("DELETE", f"{PATH}/nothing", Scope.DELETE, {"name": "nothing"}),
    ],
)
async def test_missing_scope_error_contains_only_requested_identity(
    method: str, path: str, scope: Scope, names: dict[str, str]
) -> None:
    async with open_api() as api:
        caller = api.token(*(set(Scope) - {scope}))
        body = {} if method == "DELETE" else REQUEST_BODY
        response = await api.client.open(path, method=method, json=body, headers=caller)
        document = await response.get_json()
        assert response.status_code == 403
        assert document["error"] == document["err"] == f"invalid scope, missing '{scope}' scope"
        assert document["type"] == "/problems/missing-scope"
        identity = {field: document[field] for field in ("owner", "issuer", "domain", "name") if field in document}
        assert identity == {"owner": "alice", **names}


async def test_server_generated_key_requires_read_scope() -> None:
    async with open_api() as api:
        creator = api.token(Scope.CREATE)
        created = await api.client.post(PATH, json=REQUEST_BODY, headers=creator)
        assert created.status_code == 201
        assert "private_key" not in await created.get_json()
        read = await api.client.get(f"{PATH}/test/example.com", headers=api.token(Scope.READ))
        assert (await read.get_json())["private_key"].startswith("-----BEGIN")
        assert read.headers["Cache-Control"] == "no-store"
        listed = await api.client.get(f"{PATH}/metadata", headers=api.token(Scope.READ))
        assert b"PRIVATE KEY" not in await listed.get_data(as_text=False)


@pytest.mark.exhaustive
async def test_owners_do_not_see_each_other() -> None:
    async with open_api() as api:
        assert (await api.client.post(PATH, json=REQUEST_BODY, headers=api.token())).status_code == 201
        other, before = api.token(username="bob"), dict(api.harness.state.certificates.items())
        for method, path, body in (
            ("GET", "/test/{}", None),
            ("GET", "/metadata?issuer=test&domain={}", None),
            ("GET", "/attempts?issuer=test&domain={}", None),
            ("GET", "/reports?issuer=test&domain={}", None),
            ("PUT", "", REQUEST_BODY),
            ("POST", "/renew", REQUEST_BODY),
            ("DELETE", "/test/{}?revoke=true", None),
        ):
            outcomes = []
            for domain in ("example.com", "nowhere.com"):
                json = body and {"issuer": "test", "domain": domain}
                response = await api.client.open(PATH + path.format(domain), method=method, json=json, headers=other)
                record = await response.get_json()
                outcomes.append((response.status_code, record["detail"].replace(domain, "")))
            assert outcomes[0] == outcomes[1], "as if it did not exist"
            assert outcomes[0][0] == 404, (method, path)
        listed = await api.client.get(f"{PATH}/metadata", headers=other)
        assert (listed.status_code, await listed.get_data()) == (200, b"[]")
        assert dict(api.harness.state.certificates.items()) == before
        assert api.harness.ca.revoked == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("header", "message"),
    [
        (None, "authorization Header is missing or empty"),
        ("", "authorization Header is missing or empty"),
        ("Basic abc", "invalid token format"),
        ("Bearer a Bearer b", "invalid token format"),
        ("Bearer !!!", "invalid token format"),
        ("Bearer " + base64.b64encode(b"no colon").decode(), "invalid token format"),
        ("Bearer " + base64.b64encode(b"nobody:s").decode(), "token id 'nobody' not found"),
        ("Bearer " + base64.b64encode(b"t-alice-:wrong").decode(), "invalid token"),
        (
            "Bearer " + base64.b64encode(b"t-old-:s").decode(),
            "token expired: ask an administrator to run 'acme-manager token extend t-old-'. After an "
            "extension, this client works again without a change",
        ),
    ],
)
async def test_invalid_bearer_token_gets_go_error_message(header: str | None, message: str) -> None:
    async with open_api() as api:
        api.token()
        api.token(username="old", expires="2020-01-01 00:00:00 +0000 UTC")
        response = await api.client.get(f"{PATH}/metadata", headers={} if header is None else {"Authorization": header})
        document = await response.get_json()
        assert (response.status_code, document["error"]) == (401, message)
        assert response.headers["WWW-Authenticate"] == 'Bearer realm="acme-manager"'
        assert "Owner" not in response.headers
        assert "err" not in document


async def test_token_from_go_test_suite_is_accepted() -> None:
    async with open_api() as api:
        api.token(username="me")
        legacy = api.harness.tokens.get_token("t-me-")
        stored = "206c80413b9a96c1312cc346b7d2517b84463edd"
        api.harness.state.tokens.put("testuser", attrs.evolve(legacy, id="testuser", token_hash=stored))
        headers = {"Authorization": "whatever Bearer dGVzdHVzZXI6dGVzdHBhc3M="}
        assert (await api.client.get(f"{PATH}/metadata", headers=headers)).status_code == 200


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"", "EOF"),
        (b"{", "not valid JSON"),
        (b"[]", "must be a JSON object, not a list"),
        (b'{"days": "3"}', "'days' must be a whole number, not a string"),
        (b"{}", "missing 'issuer' and/or 'domain' parameter"),
        (b'{"issuer": "test", "domian": "example.com"}', "fields (unknown fields were ignored: domian)"),
        (b'{"domain": "example.com", "issuer": "x"}', "invalid issuer 'x' must be one of ["),
        (b'{"domain": "exa mple.com", "issuer": "test"}', "invalid 'domain' parameter"),
    ],
)
@pytest.mark.parametrize("method", ["POST", "PUT"])
async def test_invalid_body_error_states_expected_value(method: str, body: bytes, message: str) -> None:
    async with open_api() as api:
        response = await api.client.open(PATH, method=method, data=body, headers=api.token())
        document = await response.get_json()
        assert response.status_code == 400
        assert message in document["error"]
        assert document["complaints"]


async def test_certificate_problems_include_go_fields() -> None:
    async with open_api() as api:
        caller, client = api.token(), api.client
        assert (await client.post(PATH, json=REQUEST_BODY, headers=caller)).status_code == 201
        twice = await client.post(PATH, json=REQUEST_BODY, headers=caller)
        text = await twice.get_data(as_text=True)
        document = await twice.get_json()
        assert twice.status_code == 409
        assert twice.content_type == "application/problem+json"
        assert text.endswith("}\n")
        assert document["err"] == document["error"] == document["detail"] == "certificate already exists"
        assert [document[key] for key in ("owner", "issuer", "domain", "name")] == ["alice", "test", "example.com", ""]

        unknown = await (await client.get(f"{PATH}/nothing", headers=caller)).get_json()
        assert unknown["err"] == "certificate 'alice/nothing' not found"
        assert (unknown["name"], unknown["owner"]) == ("nothing", "alice")
        assert not {"domain", "issuer"} & set(unknown)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("error", "status", "wait"),
    [
        (IssuanceFailed("no", AcmeProblemDocument("urn:ietf:params:acme:error:malformed")), 400, None),
        (IssuanceFailed("no", AcmeProblemDocument("urn:ietf:params:acme:error:caa")), 500, None),
        (RateLimited("rate limit exceeded, retry after 7s", 7), 429, "7"),
    ],
)
async def test_issuance_error_reaches_caller(error: Exception, status: int, wait: str | None) -> None:
    async with open_api() as api:

        async def fail(*_args: Any) -> None:
            raise error

        api.services.certificates.actions.request = fail  # type: ignore[assignment, method-assign]
        response = await api.client.post(PATH, json=REQUEST_BODY, headers=api.token())
        assert (response.status_code, response.headers.get("Retry-After")) == (status, wait)
        assert (await response.get_json())["err"] == str(error)


async def test_conflicting_concurrent_request_is_rejected() -> None:
    reached, go = trio.Event(), trio.Event()

    async def before(_step: str) -> None:
        reached.set()
        await go.wait()

    async with open_api(before=before) as api, trio.open_nursery() as nursery:
        caller = api.token()
        nursery.start_soon(lambda: api.client.post(PATH, json=REQUEST_BODY, headers=caller))
        await reached.wait()
        second = await api.client.post(PATH, json=REQUEST_BODY | {"san": "www.example.com"}, headers=caller)
        go.set()
        assert second.status_code == 429
        assert int(second.headers["Retry-After"]) >= 1
        assert (await second.get_json())["err"] == "another operation is in progress"


async def test_username_invalid_in_header_does_not_break_response() -> None:
    async with open_api() as api:
        response = await api.client.get(f"{PATH}/metadata", headers=api.token(username="a\r\nb: c"))
        assert response.status_code == 200
        assert response.headers["Owner"] == "a??b: c"


async def test_manual_renewal_and_scheduled_renewal_in_list() -> None:
    async with open_api() as api:
        first = await (await api.client.post(PATH, json=REQUEST_BODY, headers=api.token())).get_json()
        refused = await api.client.post(f"{PATH}/renew", json=REQUEST_BODY, headers=api.token(Scope.CREATE))
        assert refused.status_code == 403
        renewed = await api.client.post(f"{PATH}/renew", json=REQUEST_BODY, headers=api.token(Scope.UPDATE))
        body = await renewed.get_json()
        assert renewed.status_code == 200
        assert body["renewal_count"] == 1
        assert body["serial"] != first["serial"]
        assert "private_key" not in body
        (entry,) = await (await api.client.get(f"{PATH}/metadata", headers=api.token())).get_json()
        assert entry["serial"] == body["serial"]
        assert entry["renewal"].pop("reason").startswith("20-30 days before expiry")
        window = {"start": "2027-01-23T12:00:00Z", "end": "2027-02-02T12:00:00Z"}
        due = entry["renewal_date"][:19].replace(" ", "T") + "Z"
        assert entry["renewal"] == {"due": due, "code": "window", "window": window}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({}, 400, "by its 'name', or by 'issuer' and 'domain'"),
        ({"issuer": "test"}, 400, "by its 'name', or by 'issuer' and 'domain'"),
        ({"name": "nobody"}, 404, "'alice/nobody' not found"),
        (REQUEST_BODY, 403, "may not request: example.com"),
    ],
)
async def test_rejected_renewal_includes_reason(body: dict[str, str], status: int, text: str) -> None:
    async with open_api() as api:
        await api.client.post(PATH, json=REQUEST_BODY, headers=api.token())
        limited = api.token(Scope.UPDATE, domains=("*.example.org",))
        response = await api.client.post(f"{PATH}/renew", json=body, headers=limited)
        assert response.status_code == status
        assert text in (await response.get_json())["error"]


@pytest.mark.exhaustive
async def test_revocation_reason_is_sent_to_ca() -> None:
    async with open_api() as api:
        for number, reason in enumerate(("keycompromise", "4", "")):
            params = REQUEST_BODY | {"name": f"n{number}"}
            await api.client.post(PATH, json=params, headers=api.token())
            query = f"revoke=true&reason={reason}"
            assert (await api.client.delete(f"{PATH}/n{number}?{query}", headers=api.token())).status_code == 204
        assert [reason for _, reason in api.harness.ca.revoked] == [1, 4, None]


@pytest.mark.exhaustive
@pytest.mark.parametrize("query", ["revoke=true&reason=7", "revoke=true&reason=nope", "reason=1"])
async def test_invalid_or_unused_revocation_reason_is_rejected(query: str) -> None:
    async with open_api() as api:
        await api.client.post(PATH, json=REQUEST_BODY | {"name": "n"}, headers=api.token())
        response = await api.client.delete(f"{PATH}/n?{query}", headers=api.token())
        assert response.status_code == 400
        assert (await response.get_json())["complaints"][0]["field"] == "reason"
        assert (await api.client.get(f"{PATH}/n", headers=api.token())).status_code == 200


@pytest.mark.exhaustive
async def test_update_and_delete_honor_if_match() -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        caller, client = api.token(), api.client
        await client.post(PATH, json=REQUEST_BODY, headers=caller)
        read = (await client.get(f"{PATH}/test/example.com", headers=caller)).headers["ETag"]
        (listed,) = await (await client.get(f"{PATH}/metadata", headers=caller)).get_json()
        assert read == f'"{listed["updated_at"]}"'
        clock.at += timedelta(seconds=1)
        changed = await client.put(PATH, json=REQUEST_BODY | {"labels": "team=a"}, headers=caller | {"If-Match": read})
        assert changed.status_code == 200
        newer = changed.headers["ETag"]
        assert newer != read

        late = await client.put(PATH, json=REQUEST_BODY | {"renewal_days": "9"}, headers=caller | {"If-Match": read})
        problem = await late.get_json()
        assert (late.status_code, late.headers["ETag"], problem["type"]) == (412, newer, "/problems/outdated")
        assert problem["changes"] == [{"field": "renewal_days", "now": ""}, {"field": "labels", "now": "team=a"}]
        address = f"{PATH}/test/example.com"
        assert (await client.delete(address, headers=caller | {"If-Match": f"W/{read}"})).status_code == 412
        assert api.services.certificates.actions.list(CertificateAccessFilter("alice"))[0].labels == "team=a"
        clock.at += timedelta(seconds=1)
        renewal = {"issuer": "test", "domain": "example.com"}, caller | {"If-Match": newer}
        renewed, again = [await client.post(f"{PATH}/renew", json=renewal[0], headers=renewal[1]) for _ in range(2)]
        assert (renewed.status_code, again.status_code) == (200, 412)
        newer = renewed.headers["ETag"]
        by_proxies = (f"W/{newer}", *(f'{newer[:-1]}-{packed}"' for packed in ("gzip", "br", "zstd")))
        for versions in (f'"1", {newer}', "*", *by_proxies):  # compressing proxies modify the ETag
            assert (
                await client.put(
                    PATH, json=REQUEST_BODY | {"labels": "team=a"}, headers=caller | {"If-Match": versions}
                )
            ).status_code == 200
        assert (await client.delete(address, headers=caller | {"If-Match": newer})).status_code == 204
