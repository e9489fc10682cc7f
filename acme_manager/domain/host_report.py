"""An agent's report about the certificates that are installed on a host, and that the host's services serve."""

from __future__ import annotations

import enum
import re
from collections.abc import Collection, Iterable, Mapping
from datetime import UTC, datetime
from typing import Any

import attrs
from cattrs import Converter
from cattrs.gen import make_dict_unstructure_fn

from acme_manager.domain.installed_crl import InstalledCrl
from acme_manager.domain.runbook import runbook
from acme_manager.errors import Complaint, InvalidRequest, raise_if_any

MOST_CERTIFICATES = 1000
LONGEST_WHY = 500
MOST_FOREIGN = 100
LONGEST_NAMES = 1000
MOST_UNDONE = 10
MAX_CRLS = 100
_HOST = re.compile(r"[A-Za-z0-9._:-]{1,253}")
_LONGEST = 253
_TIMES = frozenset({"installed_at", "at", "not_after", "this_update", "next_update"})
_EARLIEST_CRL_TIME = datetime(1950, 1, 1, tzinfo=UTC)  # X.509 has no earlier times
_LATEST_TIME = datetime.max.replace(tzinfo=UTC)
_NOT_A_HOST = "'host' must be a name of 1 to 253 letters, digits and the characters '.', '_', ':', '-'"


Facts = tuple[object, ...]


@attrs.frozen(kw_only=True)
class Served:
    """The certificate that a service presented to the agent's TLS probe. If `ok` is false, `why` is the error.

    `at` is the time of the probe, and `not_after` is the certificate's expiry, both in RFC 3339.
    """

    ok: bool = False
    why: str = ""
    serial: str = ""
    fingerprint: str = ""
    at: str = ""
    not_after: str = ""

    @property
    def shown(self) -> bool:
        """Whether the service presented a certificate that came from this server."""
        return self.ok or bool(self.serial or self.fingerprint)

    @property
    def end(self) -> datetime | None:
        """When the presented certificate expires; None if unknown."""
        return datetime.fromisoformat(self.not_after) if self.not_after else None


@attrs.frozen(kw_only=True)
class Installed:
    """A certificate that is installed on a host, with the result of the deployment verification.

    - `fingerprint`: the `fingerprint` from the certificate's metadata on the server.
    - `installed_at`: the time of installation, in RFC 3339.
    - `check`: the endpoint that the agent probes: `host:port` or `host:port/protocol`.
    - `served`: the result of the probe.
    - `unseen`: why the agent could not verify the deployment; replaces `served`.
    - `listed`: true if the certificate is in the agent's configuration, so the agent would request it again.
    - `keep_key`: true if the agent's configuration asks to keep the private key at renewals.
    """

    issuer: str = ""
    domain: str = ""
    name: str = ""
    fingerprint: str = ""
    serial: str = ""
    installed_at: str = ""
    check: str = ""
    served: Served | None = None
    unseen: str = ""
    listed: bool = False
    keep_key: bool = False

    @property
    def never_delivered(self) -> bool:
        """Whether this is a destination that has neither received nor served any version of the certificate."""
        return not self.fingerprint and not (self.served is not None and self.served.shown)

    def key(self, owner: str) -> str:
        """Return the certificate's key (CertificateId.key)."""
        return f"{owner}/{self.name}" if self.name else f"{owner}/{self.issuer}/{self.domain}"


@attrs.frozen(kw_only=True)
class Foreign:
    """An unmanaged certificate: a service on the host presents it, but the host's agent does not manage it.

    `names` are separated by commas. `not_after` is the expiry, in RFC 3339. `service` is the service's name and port.
    """

    names: str = ""
    serial: str = ""
    not_after: str = ""
    service: str = ""


@attrs.frozen(kw_only=True)
class Report:
    """An agent's report about the certificates on one host.

    - `version`: the agent's version.
    - `redelivers`: true for a destination whose agent delivers the certificates again when `/api/v1/events` asks for
      it.
    - `undone`: work that the agent has left for an administrator to do manually, with the reason.
    - `crls`: the CRLs that the agent has installed.
    """

    host: str = ""
    version: str = ""
    redelivers: bool = False
    certificates: tuple[Installed, ...] = ()
    foreign: tuple[Foreign, ...] = ()
    undone: tuple[str, ...] = ()
    crls: tuple[InstalledCrl, ...] = ()

    @property
    def facts(self) -> Facts:
        """The contents without the times of probes, to detect whether a report has changed."""
        certificates = tuple(map(_without_time, self.certificates))
        return self.host, self.version, self.redelivers, certificates, self.foreign, self.undone, self.crls


_converter = Converter()
for _shape in (Served, Installed, Foreign, InstalledCrl, Report):
    _converter.register_unstructure_hook(
        _shape, make_dict_unstructure_fn(_shape, _converter, _cattrs_omit_if_default=True)
    )


def report_to_json(report: Report) -> dict[str, Any]:
    """Return the report without fields that have their zero value."""
    record: dict[str, Any] = _converter.unstructure(report)
    return record


def check_host(host: str) -> None:
    """Raise InvalidRequest if the host name is invalid."""
    if not _HOST.fullmatch(host):
        raise InvalidRequest(_NOT_A_HOST, "host")


def check_report(report: Report) -> None:
    """Raise InvalidRequest with all validation errors of the report, if it has any."""
    errors: list[Complaint] = []
    if not _HOST.fullmatch(report.host):
        errors.append(Complaint("host", _NOT_A_HOST))
    errors += _texts("", {"version": report.version})
    if len(report.certificates) > MOST_CERTIFICATES:
        count = len(report.certificates)
        errors.append(
            Complaint("certificates", f"'certificates' has {count} elements; at most {MOST_CERTIFICATES} are allowed")
        )
    else:
        for index, installed in enumerate(report.certificates):
            errors += _check(installed, f"certificates/{index}/")
    if len(report.foreign) > MOST_FOREIGN:
        errors.append(
            Complaint(
                "foreign",
                f"'foreign' has more than {MOST_FOREIGN} elements: an agent's report may list at most "
                f"{MOST_FOREIGN} unmanaged certificates, so send fewer",
            )
        )
    for index, unmanaged in enumerate(report.foreign[:MOST_FOREIGN]):
        errors += _texts(f"foreign/{index}/", attrs.asdict(unmanaged))
    if len(report.undone) > MOST_UNDONE:
        errors.append(
            Complaint(
                "undone",
                f"'undone' has more than {MOST_UNDONE} elements: an agent's report may list at most "
                f"{MOST_UNDONE} rolled-back installations, so send fewer",
            )
        )
    for index, reason in enumerate(report.undone[:MOST_UNDONE]):
        errors += _texts(f"undone/{index}/", {"why": reason})
    if len(report.crls) > MAX_CRLS:
        errors.append(
            Complaint(
                "crls",
                f"'crls' has more than {MAX_CRLS} elements: an agent's report may list at most {MAX_CRLS} "
                "installed CRLs, so send only those that expire first",
            )
        )
    for index, crl in enumerate(report.crls[:MAX_CRLS]):
        errors += _check_crl(crl, f"crls/{index}/")
    raise_if_any(errors)


def _check_crl(crl: InstalledCrl, where: str) -> Iterable[Complaint]:
    texts = {"issuer": crl.issuer, "this_update": crl.this_update, "next_update": crl.next_update}
    for field, text in texts.items():
        if not text:
            yield Complaint(where + field, f"'{where}{field}' is missing")
    yield from _texts(where, texts)
    if _is_time(crl.next_update) and not _EARLIEST_CRL_TIME <= datetime.fromisoformat(crl.next_update) <= _LATEST_TIME:
        yield Complaint(f"{where}next_update", f"'{where}next_update' must be in the years 1950 to 9999")


def _check(installed: Installed, where: str) -> Iterable[Complaint]:
    if not installed.name and not (installed.issuer and installed.domain):
        missing = "domain" if installed.issuer else "issuer"
        yield Complaint(where + missing, f"'{where}{missing}' is missing: specify 'issuer' and 'domain', or 'name'")
    texts = attrs.asdict(installed, filter=lambda field, _: field.name not in {"served", "listed", "keep_key"})
    yield from _texts(where, texts)
    if installed.served is not None:
        texts = attrs.asdict(installed.served, filter=lambda field, _: field.name != "ok")
        yield from _texts(f"{where}served/", texts)


def _texts(where: str, texts: Mapping[str, str]) -> Iterable[Complaint]:
    for field, text in texts.items():
        max_length = {"why": LONGEST_WHY, "unseen": LONGEST_WHY, "names": LONGEST_NAMES}.get(field, _LONGEST)
        if len(text) > max_length or not text.isprintable():
            yield Complaint(where + field, f"'{where}{field}' must have at most {max_length} printable characters")
        elif text and field in _TIMES and not _is_time(text):
            yield Complaint(where + field, f"'{where}{field}' must be a time like '2026-11-24T12:00:00Z' (RFC 3339)")


def _is_time(text: str) -> bool:
    try:
        return datetime.fromisoformat(text).tzinfo is not None
    except ValueError:
        return False


def _without_time(installed: Installed) -> tuple[object, ...]:
    # Written out, because a host may have a thousand certificates.
    served = installed.served
    probe = None if served is None else (served.ok, served.why, served.serial, served.fingerprint)
    version = installed.fingerprint, installed.serial, installed.installed_at
    return (
        installed.issuer,
        installed.domain,
        installed.name,
        version,
        installed.check,
        probe,
        installed.unseen,
        installed.listed,
        installed.keep_key,
    )


class HostUse(enum.StrEnum):
    """The deployment status of a certificate on a host, ordered from worst to best."""

    REFUSED = "refused"  # the delivery of the current certificate has failed
    OLD_SERVED = "old_served"  # the current certificate is installed, but a service serves another
    NOT_INSTALLED = "not_installed"  # an old certificate is installed
    NOT_SERVED = "not_served"  # the service serves no certificate, or one for other names
    DELETED = "deleted"  # the service serves a certificate that this server no longer has
    ARRIVING = "arriving"  # the current certificate is so new that the host may still be deploying it
    UNSEEN = "unseen"  # the deployment should be verified, but can't be, or has not been for long
    GONE = "gone"  # this server has no such certificate
    INSTALLED = "installed"  # the current certificate is installed, but no known service serves it
    CURRENT = "current"  # the service serves the current certificate

    @property
    def old(self) -> bool:
        """Whether an old certificate is in use."""
        return self in {HostUse.REFUSED, HostUse.OLD_SERVED, HostUse.NOT_INSTALLED}

    @property
    def wrong(self) -> bool:
        """Whether an operator should investigate."""
        return self.old or self is HostUse.NOT_SERVED


def advice_on(uses: Collection[HostUse]) -> str:
    """Return the runbook advice for hosts with these deployment statuses."""
    return " ".join(runbook()[status].advice for status in HostUse if status.wrong and status in uses)
