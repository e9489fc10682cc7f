"""Every way to get a new version, against every kind of bad candidate, from an ACME CA and from a private CA."""

from __future__ import annotations

import itertools
from contextlib import suppress

import pytest
import trio
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, IssuerUnavailable
from acme_manager.common.ports.issuance import PlacedOrder
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import encode_public_key_info, key_to_pem, parse_csr
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.imports.requests import AutomationParams, ImportOptions
from acme_manager.domain.request_bodies import RenewParams, RevocationReason
from acme_manager.server.services.certificate_store.revocation_facts import COMPROMISED_KEYS, NEVER_EXPIRES
from acme_manager.server.services.features.imports.uploads import UploadedFile
from acme_manager.server.services.orders.changes import build_reissue_request
from acme_manager.server.services.orders.records import OrderRecord
from tests.fakes.hierarchy import LEAF_KEY, to_pem
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.features.bulk_operations.harness import open_operating
from tests.unit.server.services.harness import ALICE
from tests.unit.server.services.orders.fallback_ca import failing
from tests.unit.server.services.orders.faulty_ca import ROOT, SHOP, STAGING_URL, FaultyCa, reconfigure, shop_params

pytestmark = pytest.mark.exhaustive

NAMES = ("example.com", "www.example.com")
CSR = csr_for(*NAMES, key=LEAF_KEY)
FAULTS = (
    "none",
    "other key",
    "missing name",
    "added name",
    "earlier version",
    "expired",
    "not yet valid",
    "no chain",
    "compromised key",
    "name in use",
    "other CA",
    "staging CA",
)
CHOSEN_CA = {"other CA", "staging CA"}
REQUESTED = {"name in use", "other CA"}
NOTHING_TO_PROTECT = {"not yet valid", "no chain", "name in use", *CHOSEN_CA}
# The faults with which a way still yields a version. Every other fault must leave the certificate as it was.
PASSING = {
    "request": {*NOTHING_TO_PROTECT, "earlier version", "expired"},
    "edit": REQUESTED,
    "new_csr": set(),
    "manual_renewal": REQUESTED,
    "confirmed_renewal": REQUESTED | CHOSEN_CA,
    "scheduled_renewal": set(),
    "key_replacement": {*NOTHING_TO_PROTECT, "compromised key"},  # the candidate has a new key
    "bulk_renewal": REQUESTED,
    "bulk_move": REQUESTED | CHOSEN_CA,
    "fallback": CHOSEN_CA,
    "issuer_change": REQUESTED | CHOSEN_CA,
    "resumed_order": set(),
    "acme_server": set(),
    "restoration": set(FAULTS) - {"compromised key"},  # no CA is asked
    "upload": {*CHOSEN_CA, "added name", "no chain"},  # the current version completes the chain
    "automate": {*CHOSEN_CA, "compromised key"},  # the candidate has a new key
}


class Ways:
    """Has one method for each way. The issuers `test` and `second` share one faulty CA."""

    def __init__(self, operating) -> None:
        self.operating = operating
        self.harness = operating.renewing.harness
        self.certificates = self.harness.certificates
        self.services = self.harness.services
        self.order_numbers = itertools.count()

    @property
    def current(self):
        return self.harness.state.certificates.get(SHOP.key)

    async def prepare(self, way):
        """Create an earlier and a current version with one key."""
        if way == "request":
            self.harness.ca.sign(LEAF_KEY.public_key(), NAMES)
        elif way == "acme_server":
            await self.acme_server()
            await self.acme_server()
        elif way in {"upload", "automate"}:
            await self.upload()
            await self.upload()
        else:
            await self.certificates.request(ALICE, shop_params(csr="" if way == "key_replacement" else CSR))
            await self.manual_renewal()
        if way == "restoration":
            await self.harness.removal.delete(SHOP, revoke=False)
        await trio.sleep(1)

    def inject(self, fault):
        self.harness.ca.fault = fault
        if fault == "compromised key":
            self.harness.base.collections.open(COMPROMISED_KEYS).publish_unsaved(
                hash_public_key(encode_public_key_info(LEAF_KEY)), NEVER_EXPIRES
            )
        elif fault == "name in use":
            installed = InstalledCertificate(name="shop", fingerprint="lost", extra_names="api.example.com")
            self.services.hosts.reports.accept_report("alice", AgentHostReport(host="web1", certificates=(installed,)))
        elif fault in CHOSEN_CA:
            url = STAGING_URL if fault == "staging CA" else "https://other.test/dir"
            for issuer in ("test", "second"):
                reconfigure(self.harness, issuer, type="acme", ca_dir_url=url)

    async def request(self):
        await self.certificates.request(ALICE, shop_params(csr=CSR))

    async def edit(self):
        await self.certificates.update(ALICE, shop_params(csr=CSR, bundle=True))

    async def new_csr(self):
        await self.certificates.update(ALICE, shop_params(csr=csr_for(*NAMES, key=LEAF_KEY)))

    async def manual_renewal(self):
        await self.certificates.renew_for_caller(ALICE, RenewParams(name="shop"))

    async def confirmed_renewal(self):
        await self.certificates.renew_for_administrator(SHOP, allow_in_use=True)

    async def scheduled_renewal(self):
        state = self.harness.state
        state.publish_renewal_state(SHOP.key, replace(state.get_renewal_state(self.current), forced="due"))

    async def key_replacement(self):
        await self.services.features.bulk.key_compromise.replace_keys(
            [self.current], RevocationReason.keyCompromise, "a test"
        )

    async def bulk_renewal(self):
        await self.operating.start("renew", all=True)

    async def bulk_move(self):
        await self.operating.start("move", all=True, to="second")

    async def fallback(self):
        reconfigure(self.harness, "test", FaultyCa(failing(IssuerUnavailable("down"))), fallback=("second",))
        await self.scheduled_renewal()

    async def issuer_change(self):
        await self.certificates.update(ALICE, shop_params(csr=CSR, issuer="second"))

    async def resumed_order(self):
        _, version = await self.harness.services.orders.store.read_version(SHOP)
        record = OrderRecord(
            certificate=build_reissue_request(self.current),
            csr=parse_csr(CSR).der,
            expected=version,
            order=PlacedOrder("https://ca.test/order/0"),
        )
        await self.harness.issuing.open_orders.write(record)
        self.certificates.resume_order(record)

    async def acme_server(self):
        await self.services.features.client_orders.issue_for_client(
            ALICE,
            shop_params(csr=CSR),
            account="1",
            order=str(next(self.order_numbers)),
            replaces=self.current.serial if self.current else "",
        )

    async def restoration(self):
        await self.services.certificates.restoration.restore(SHOP, ALICE)

    async def upload(self):
        pem = self.harness.ca.sign(LEAF_KEY.public_key(), NAMES) + to_pem(ROOT.certificate) + key_to_pem(LEAF_KEY)
        files = [UploadedFile(name="shop.pem", content=pem.encode())]
        await self.services.features.imports.importer.import_files(ALICE, files, "", ImportOptions(name="shop"))

    async def automate(self):
        await self.services.features.imports.automation.switch(ALICE, SHOP, AutomationParams(issuer="test"))


@pytest.fixture(autouse=True)
def without_threads(monkeypatch):
    """Keep the work of imports in the event loop, because virtual time does not wait for threads."""

    async def run_inline(function, *arguments, **_options):
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_inline)


async def yields_version(way, fault, issuer_type):
    ca = FaultyCa()
    async with open_operating(ca=ca, fallback={"second": ca}) as operating:
        ways = Ways(operating)
        for issuer in ("test", "second"):
            reconfigure(ways.harness, issuer, type=issuer_type, role="servers", fallback=())
        await ways.prepare(way)
        before = ways.current.serial if ways.current else None
        orders_before = len(ca.placed)
        ways.inject(fault)
        with suppress(AcmeManagerError):
            await getattr(ways, way)()
        await trio.sleep(20)
        if ways.current is not None and ways.current.serial != before:
            return True
        if fault in {"compromised key", "name in use", *CHOSEN_CA}:
            assert len(ca.placed) == orders_before, f"{fault} is known before the order"
        assert not any(map(ca.has_revoked, ca.chains[:orders_before])), "hosts may serve the earlier versions"
        return False


@pytest.mark.parametrize("rotation", [0, pytest.param(1, marks=pytest.mark.long)])
@pytest.mark.parametrize("way", PASSING)
async def test_bad_candidate_becomes_current_only_if_accepted_or_no_worse(autojump_clock, way, rotation):
    """Every way meets every fault. The issuer types take turns, and the two rotations together cover both types."""
    for turn, fault in enumerate(FAULTS, start=list(PASSING).index(way) + rotation):
        issuer_type = ("acme", "vault-pki")[turn % 2]
        harmless = {"none", "added name"} if issuer_type == "acme" else {"none"}
        is_expected_to_pass = fault in PASSING[way] | harmless
        assert await yields_version(way, fault, issuer_type) == is_expected_to_pass, (fault, issuer_type)
