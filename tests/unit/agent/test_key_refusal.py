"""The agent never stays stuck on a key that the server or the CA refuses."""

import pytest

from acme_manager.agent.files.formats import key_matches_csr
from acme_manager.agent.run.runner import OK
from acme_manager.agent.server.errors import KeyRefused
from acme_manager.agent.server.key_refusal import is_key_rejection_problem
from acme_manager.domain.certificates.keys import csrs_have_same_key
from tests.unit.agent.fake_server import Server
from tests.unit.agent.harness import host
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.features.imports.buyer import open_buyer

__all__ = ["host"]

WWW = {"domain": "www.example.com", "issuer": "ca"}
KEY_FILE = "ca/www.example.com.key"
BAD_CSR = "urn:ietf:params:acme:error:badCSR"


@pytest.mark.parametrize(
    ("problem", "refused"),
    [
        ({"complaints": [{"field": "csr", "code": "new_key_required", "detail": "any text"}]}, True),
        ({"complaints": [{"field": "csr", "code": "other", "detail": "any text"}]}, False),
        ({"complaints": [{"field": "csr", "detail": "'csr' uses the compromised key: create a new key"}]}, False),
        ({"issuer_problem": {"type": BAD_CSR, "detail": "invalid public key in CSR: public key is forbidden"}}, True),
        ({"issuer_problem": {"subproblems": [{"type": BAD_CSR, "detail": "KEY_REUSE_NOT_ALLOWED"}]}}, True),
        ({"issuer_problem": {"type": BAD_CSR, "detail": "too many names"}}, False),
        ({"complaints": [{"field": "csr", "detail": "its names differ"}, "text"], "issuer_problem": 7}, False),
    ],
)
def test_key_refusal_is_distinguished_from_other_errors(problem, refused):
    assert is_key_rejection_problem(problem) is refused


async def test_refusal_has_a_code():
    request = {"issuer": "test", "domain": "example.com", "csr": csr_for("example.com")}
    async with open_buyer() as buyer:
        await buyer.send("POST", "certificate", 201, **request)
        await buyer.send("DELETE", "certificate/test/example.com?revoke=true&reason=keyCompromise", 204)
        (error,) = (await buyer.send("POST", "certificate", 400, **request))["complaints"]
    assert is_key_rejection_problem({"complaints": [error | {"detail": "any text"}]})


def refuse_first_key(monkeypatch):
    """Have the server refuse the first key that it sees from now on."""
    create, refused = Server.create_certificate, []

    async def refusing(server, params, **options):
        if not refused:
            refused.append(params["csr"])
        if csrs_have_same_key(params["csr"], refused[0]):
            refusal = KeyRefused("create another key")
            refusal.csr = params["csr"]
            raise refusal
        return await create(server, params, **options)

    monkeypatch.setattr(Server, "create_certificate", refusing)
    return refused


@pytest.mark.exhaustive
@pytest.mark.parametrize("installed_before", [True, False])
async def test_a_refused_key_is_replaced_in_the_same_run(host, monkeypatch, installed_before):
    host.configure(WWW)
    if installed_before:
        await host.run()
        host.server.stored.clear()
    refused = refuse_first_key(monkeypatch)
    assert (await host.run()).exit_code == OK
    assert not key_matches_csr(host.text(KEY_FILE), refused[0])


async def test_a_key_that_the_agent_must_not_generate_stays_and_the_error_says_what_to_do(host, monkeypatch):
    host.configure(WWW)
    await host.run()
    key = host.text(KEY_FILE)
    host.server.stored.clear()
    host.configure(WWW, certificate_keyfile_no_generate=True)
    refuse_first_key(monkeypatch)
    [problem] = (await host.run()).problems
    assert ("replace the key file" in problem, host.text(KEY_FILE)) == (True, key)
