"""The kinds that formats below 27 have in `kept-entries`."""

from datetime import timedelta

from acme_manager.domain.discovery.discovered import DiscoveryIgnoreRule
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.acme_server.accounts import PENDING_ACME_ACCOUNTS, PendingAccount
from acme_manager.server.acme_server.clients import ACME_CA_METADATA
from acme_manager.server.acme_server.records import LastKnownCaMetadata
from acme_manager.server.services.activity.removed_hosts import REMOVED_HOST_TOKENS
from acme_manager.server.services.backup.review_record import HELD_NAMES
from acme_manager.server.services.certificate_store import revocation_facts
from acme_manager.server.services.certificates.identity_scan import IDENTITY_REPORTS, IdentityReport
from acme_manager.server.services.features.approvals.store import ALL_ISSUER_APPROVALS, AllIssuersEntry
from acme_manager.server.services.features.discovery.inventory import IGNORE_RULES
from acme_manager.server.services.get_started import DISMISSED_STEPS
from acme_manager.server.services.impact.losses import CERTIFICATE_LOSSES, CertificateLoss
from acme_manager.server.services.issuers import dns_status
from acme_manager.server.services.limits.order_limits import ORDER_COUNTS, Usage
from tests.unit.server.services.collections.harness import Sample
from tests.unit.server.services.harness import NOW


def make_expiry(_key, number):
    return 4_000_000_000_000 + number


def make_dns_result(key, number):
    return dns_status.DnsCredentialsTest(ok=False, at=NOW + timedelta(seconds=number), domain=key, error=str(number))


def make_dns_failure(key, number):
    return dns_status.DnsCredentialsStatus(
        ok=False, at=NOW + timedelta(seconds=number), domain=key, error=str(number), source="test"
    )


def make_usage(key, number):
    return Usage(owner=key, window_start_at=0, request_count=number, window=60.0, max_requests=100)


def make_ca_metadata(key, number):
    return LastKnownCaMetadata(ca_dir_url=key, caa_identities=(), profiles={"classic": str(number)})


SAMPLES = [
    Sample(revocation_facts.COMPROMISED_KEYS, make_expiry),
    Sample(revocation_facts.RETIRED_KEYS, make_expiry),
    Sample(REMOVED_HOST_TOKENS, make_expiry),
    Sample(revocation_facts.REVOKED_SERIALS, make_expiry),
    Sample(revocation_facts.REVOKED_CLIENT_SERIALS, make_expiry),
    Sample(dns_status.DNS_TEST_RESULTS, make_dns_result),
    Sample(dns_status.DNS_ORDER_RESULTS, make_dns_result),
    Sample(dns_status.DNS_ZONE_FAILURES, make_dns_failure),
    Sample(ORDER_COUNTS, make_usage),
    Sample(ACME_CA_METADATA, make_ca_metadata),
    Sample(
        PENDING_ACME_ACCOUNTS,
        lambda key, number: PendingAccount(id=key, key="{}", created_at=to_unix_milliseconds(NOW) + number),
    ),
    Sample(ALL_ISSUER_APPROVALS, lambda key, number: AllIssuersEntry(by=key, at=to_unix_milliseconds(NOW) + number)),
    Sample(IGNORE_RULES, lambda key, number: DiscoveryIgnoreRule(reason="lab", by=key, until=4_000_000_000 + number)),
    Sample(HELD_NAMES, lambda _key, number: [f"shop/{number}"]),
    Sample(IDENTITY_REPORTS, lambda _key, number: IdentityReport(total=number)),
    Sample(DISMISSED_STEPS, lambda _key, number: number % 2 == 0),
    Sample(CERTIFICATE_LOSSES, lambda key, number: CertificateLoss(at=NOW, serial=str(number), names=(key,))),
]
