"""Finds what is wrong with an installation. Each function returns descriptions of problems, and changes nothing."""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime
from urllib.parse import parse_qs, urlsplit

from tests.integration.unattended.installation import ACME_DIRECTORY, CERTIFICATE_DIR, SITES, Installation
from tests.support.program import WAIT_TIMEOUT_SECONDS

_TRUST_OPTIONS = "--cacert private-server/CA.pem --crlfile private-server/CA.crl"
_CLIENT_OPTIONS = "--cert private-client/payments-worker.crt --key private-client/payments-worker.key"


def send_request(installation: Installation, url: str, *, with_client_certificate: bool = True) -> str:
    """Return the HTTP status or the error of curl on `worker`, which verifies the name, the chain and the CRLs."""
    options = f"{_TRUST_OPTIONS} {_CLIENT_OPTIONS}" if with_client_certificate else _TRUST_OPTIONS
    curl = f"curl -sS --max-time {WAIT_TIMEOUT_SECONDS} -o /dev/null -w '%{{http_code}}' {options} {url}"
    return installation.hosts["worker"].run(f"cd {CERTIFICATE_DIR}; {curl} || true").splitlines()[0]


def find_failed_handshakes(installation: Installation, switched_off: Collection[str]) -> list[str]:
    """Send a request to every running machine that has a server certificate."""
    urls = {"server": ACME_DIRECTORY} | {host: f"https://{name}/" for host, name in SITES.items()}
    results = {url: send_request(installation, url) for host, url in urls.items() if host not in switched_off}
    return [f"request to {url}: {result}" for url, result in results.items() if result != "200"]


def find_due_renewals(installation: Installation, now: datetime) -> list[str]:
    """List the certificates that the server should have renewed. certbot has its own schedule."""
    return [
        f"{certificate['id']} is not renewed: {certificate['message']}"
        for certificate in installation.get("/certificates")
        if not certificate["acme_client"]
        and (not certificate["renews_at"] or datetime.fromisoformat(certificate["renews_at"]) <= now)
    ]


def find_outdated_hosts(installation: Installation, switched_off: Collection[str], since: datetime) -> list[str]:
    """List the running hosts that lack a current certificate, or have no accepted report since a given time."""
    serials = {certificate["serial"] for certificate in installation.get("/certificates")}
    reports = {host["name"]: host for host in installation.get("/hosts")}
    problems = []
    for name in sorted(installation.hosts.keys() - switched_off):
        report = reports.get(name)
        if report is None or datetime.fromisoformat(report["reported_at"]) < since:
            problems.append(f"{name} has not reported")
        elif any(deployment["installed_serial"] not in serials for deployment in report["deployments"]):
            problems.append(f"{name} has an outdated certificate")
    return problems


def find_wrong_alerts(installation: Installation, switched_off: Collection[str]) -> list[str]:
    """Require an alert for each host that is switched off, and allow no other alert."""
    problems = []
    without_alert = set(switched_off)
    for alert in installation.get("/alerts"):
        [host] = parse_qs(urlsplit(alert["page"]).query).get("host", [""])
        without_alert.discard(host)
        if host not in switched_off:
            problems.append(f"alert: {alert['title']}. {alert['detail']} {alert['error']} ({alert['page']})")
    return problems + [f"{host} is switched off, but has no alert" for host in without_alert]
