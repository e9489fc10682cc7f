"""CA migration: certificates come from another CA, and keep the addresses that agents use."""

from __future__ import annotations

from functools import partial

import attrs
import pytest
import trio
from msgspec.structs import replace

from acme_manager.common.config.known_cas import KNOWN_CAS
from acme_manager.common.config.model import CommonConfig, IssuerConfig
from acme_manager.common.errors import AcmeProblemDocument, InvalidRequest, IssuanceFailed
from acme_manager.domain.bulk_operations.operation import BulkOperationKind, BulkOperationState
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.request_bodies import OperationParams, RenewParams
from acme_manager.domain.versions.model import TRUST_FLAWS
from acme_manager.server.services.features.bulk_operations.preview import build_issuer_move_warnings
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer, IssuerRegistry
from acme_manager.server.services.issuers.renewability import RenewabilityRule
from acme_manager.server.services.issuers.solvers import BuiltinHttpSolver
from acme_manager.server.services.preflight.validation import check_certificate_params
from tests.fakes.dns import MemoryLookup
from tests.fakes.single_node import SingleNode
from tests.support.expected_errors import raises_invalid_field
from tests.unit.server.services.features.bulk_operations.harness import open_operating
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness, settings_with, unreachable_dns
from tests.unit.server.services.orders.fallback_ca import failing, second_ca
from tests.unit.server.services.renewal.harness import DAY

pytestmark = pytest.mark.exhaustive

FIRST = CertificateId("alice", "test", "0.example")


async def test_certificates_move_once_stay_there_and_keep_their_addresses(autojump_clock: trio.abc.Clock) -> None:
    second = second_ca()
    async with open_operating(fallback={"second": second}) as operating:
        before = await operating.make(5)
        harness, first = operating.renewing.harness, operating.renewing.ca
        preview = await harness.operations.preview_operation(
            BulkOperationKind.MOVE, OperationParams(issuers=("test",), to="second")
        )
        assert {name: issuer.certificates for name, issuer in preview.issuers.items()} == {"second": 5}
        second.now = first.now
        await operating.start("move", issuers=["test"], to="second")
        await trio.sleep(10)
        state, progress = await operating.get_status()
        assert (state, progress.total, progress.left) == ("done", 5, 0)
        moved = operating.certificates
        assert [certificate.id for certificate in moved] == [certificate.id for certificate in before]
        assert {(certificate.issuer, certificate.issued_by, certificate.moved_to) for certificate in moved} == {
            ("test", "second", "second")
        }
        assert (len(first.placed), len(second.placed)) == (5, 5)
        # Moved certificates keep working after the old CA is removed.
        with pytest.raises(InvalidRequest, match="nothing to do"):
            await operating.start("revoke", issuers=["test"])
        assert (
            len(
                (
                    await harness.operations.scan_affected_certificates(
                        BulkOperationKind.REVOKE, OperationParams(issuers=("second",))
                    )
                ).left
            )
            == 5
        )

        await harness.certificates.update(ALICE, certificate_params(domain="0.example", san="www.0.example"))
        await harness.certificates.renew_for_caller(ALICE, RenewParams(issuer="test", domain="1.example"))
        assert (len(first.placed), len(second.placed)) == (5, 7)
        await trio.sleep(10)
        await operating.start("renew", all=True)
        await trio.sleep(10)
        assert (len(first.placed), len(second.placed)) == (5, 12)

        await operating.start("move", all=True, to="test")
        await trio.sleep(10)
        assert {(certificate.issued_by, certificate.moved_to) for certificate in operating.certificates} == {("", "")}
        assert len(first.placed) == 10


async def test_moved_certificate_can_be_transferred_after_the_old_issuer_is_removed(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_operating(fallback={"second": second_ca()}) as operating:
        await operating.make(1)
        await operating.start("move", all=True, to="second")
        await trio.sleep(10)
        services, harness = operating.renewing.harness.services, operating.renewing.harness
        second = ConfiguredIssuer(services.settings.issuers["second"], services.issuers.get("second"))
        services.issuers.replace_all({"second": second})
        harness.state.tokens.put("web", attrs.evolve(ALICE, id="web", username="web"))
        done = await services.features.bulk.metadata_changes.transfer_certificates(
            OperationParams(issuers=("second",), to="web"), lambda *_: None
        )
        assert (done.changed, done.errors) == (1, {})


async def test_failure_never_falls_back_to_the_old_ca(autojump_clock: trio.abc.Clock) -> None:
    error = IssuanceFailed("sorry", AcmeProblemDocument("urn:ietf:params:acme:error:serverInternal"))
    second = second_ca(failing(error))
    async with open_operating(fallback={"second": second}) as operating:
        await operating.make(1)
        await operating.start("move", all=True, to="second")
        await trio.sleep(10)
        _, progress = await operating.get_status()
        assert (progress.left, progress.failed, len(operating.renewing.ca.placed)) == (1, 1, 1)
        await trio.sleep(DAY)
        assert operating.certificates[0].issued_by == "second"
        assert len(operating.renewing.ca.placed) == 1


async def test_certificates_are_renewed_where_they_are_while_the_ca_that_they_move_to_is_not_configured(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_operating(fallback={"second": second_ca(failing(IssuanceFailed("not yet")))}) as operating:
        await operating.make(1)
        harness, settings = operating.renewing.harness, operating.renewing.harness.base.context.settings
        before = settings.config
        await operating.start("move", all=True, to="second")
        await trio.sleep(10)
        alone = attrs.evolve(before.issuers["test"], fallback=())
        settings.apply_config(attrs.evolve(before, issuers={"test": alone}))
        await trio.sleep(120)
        assert (await operating.get_status())[0] == "paused"
        await harness.certificates.renew(FIRST, "it is due")
        assert len(operating.renewing.ca.placed) == 2

        settings.apply_config(before)
        await harness.operations.change_state("1", BulkOperationState.RUNNING)
        await trio.sleep(10)
        assert (await operating.get_status())[0] == "done"
        assert operating.certificates[0].issued_by == "second"


async def test_invalid_move_is_refused(autojump_clock: trio.abc.Clock) -> None:

    async with open_operating(fallback={"second": second_ca()}) as operating:
        await operating.make(1)
        for params, words in (({}, "none was given"), ({"to": "secnd"}, "did you mean 'second'")):
            with pytest.raises(InvalidRequest, match=words):
                await operating.start("move", all=True, **params)
        with raises_invalid_field("to"):
            await operating.start("renew", all=True, to="second")


async def test_preview_lists_blocking_caa_records(autojump_clock: trio.abc.Clock) -> None:
    lookup = MemoryLookup({"1.example CAA": ['0 issue "first.test"'], "2.example CAA": ['0 issue "second.test"']})
    lookup.failing.add("3.example")
    second = second_ca()
    async with open_operating(fallback={"second": second}, lookup=lookup) as operating:
        await operating.make(4)
        operations, params = operating.renewing.harness.operations, OperationParams(all=True, to="second")
        _, refused, unknown, *_ = (await operations.preview_operation(BulkOperationKind.MOVE, params)).warnings
        assert refused == (
            "CAA records don't let 'second' issue for 1.example, so no order is placed for these names: "
            'CAA 0 issue "first.test" at 1.example is for a different CA; '
            'add the record: 1.example. CAA 0 issue "second.test"'
        )
        assert unknown.startswith("CAA records may not let 'second' issue for 3.example: ")
        await operating.start("move", all=True, to="second")
        await trio.sleep(10)
        assert [certificate.issued_by for certificate in operating.certificates] == ["second", "", "second", "second"]


@pytest.mark.parametrize(
    ("source", "target", "expected"),
    [
        ("public", "private", ["'private' is a private CA"]),
        ("removed", "private", ["'private' is a private CA"]),
        ("private", "public", ["'private' is a private CA"]),
        ("public", "staging", ["'staging' uses a staging CA"]),
        ("private", "same-root", []),
        ("private", "mtls", ["'mtls' is not for server certificates"]),
        ("staging", "public", []),
    ],
)
async def test_preview_warns_if_clients_do_not_trust_the_new_issuer(
    source: str, target: str, expected: list[str]
) -> None:
    configs = [
        IssuerConfig(name="public", ca_dir_url="https://ca.test/dir"),
        IssuerConfig(name="staging", ca_dir_url=KNOWN_CAS["letsencrypt-staging"].ca_dir_url),
        IssuerConfig(name="mtls", type="vault-pki", role="clients"),
        *(IssuerConfig(name=name, type="vault-pki", role="servers") for name in ("private", "same-root")),
    ]
    async with open_harness() as harness:
        settings = harness.base.context.settings
        settings.apply_config(settings_with(CommonConfig(), *configs).config)
        warnings = await harness.services.orders.version_checker.preview_renewals(
            [Certificate(issuer=source, domain="www.example")], settings.issuers[target], TRUST_FLAWS
        )
    assert [warning.partition(",")[0] for warning in warnings if "TLS " in warning] == expected


async def test_preview_lists_changed_or_unsupported_validation_methods(
    autojump_clock: trio.abc.Clock,
) -> None:
    def issuer(name: str, **how: str) -> ConfiguredIssuer:
        return ConfiguredIssuer(IssuerConfig(name=name, ca_dir_url="https://ca.test/dir", **how), second_ca())

    configured = issuer("old", dns_challenge="rfc2136"), issuer("new", http_challenge="kvring"), issuer("bare")
    cluster = SingleNode()
    solver = BuiltinHttpSolver(cluster, cluster.is_leader)
    issuers = IssuerRegistry(
        {issuer.config.name: issuer for issuer in configured},
        http_solver=lambda *_: solver,
        dns_solver=lambda *_: solver,
    )
    names = ("www.example", "*.example", "mail.example"), ("own.example",)
    certificates = [Certificate(owner="alice", issuer="old", domain=domain) for domain in names[0]]
    certificates += [
        Certificate(owner="alice", issuer="old", domain=domain, dns_challenge="other") for domain in names[1]
    ]
    dns = unreachable_dns()
    dns.lookup = MemoryLookup({})
    rule = RenewabilityRule(
        config=settings_with(CommonConfig(), *(issuer.config for issuer in configured)).config,
        issuers=issuers,
        dns=dns,
        get_record_targets=lambda _name: (),
        has_needed_dns_records=lambda _certificate: False,
    )
    against = partial(build_issuer_move_warnings, rule, issuers, dns.lookup)
    assert await against("new", certificates) == [
        "'new' validates names with HTTP-01 (builtin) instead of DNS-01 (rfc2136): make sure"
        " that this works for www.example, mail.example, or set another challenge for 'new'",
        "'new' can't issue for *.example: a wildcard requires dns-01: set the certificate's dns_challenge"
        " (in the web UI: More options, Challenge) to a provider that the DNS providers page shows as configured"
        " (`acme-manager dns show`)",
    ]
    assert (await against("bare", certificates))[0].startswith(
        "'bare' can't issue for www.example, *.example, mail.example: issuer 'bare' has no default challenge"
    )
    assert await against("old", certificates) == []
    orphaned = [replace(certificate, issuer="gone") for certificate in certificates]
    assert [message.partition(":")[0] for message in await against("new", orphaned)] == [
        "'new' can't issue for *.example"
    ]

    moved, change = (
        orphaned[0].with_renewal_issuer("new"),
        certificate_params(domain="www.example", issuer="gone", san="more.example"),
    )
    assert check_certificate_params(ALICE, change, CommonConfig(), issuers, moved).san == "more.example"
    with raises_invalid_field("issuer"):
        check_certificate_params(ALICE, change, CommonConfig(), issuers)
