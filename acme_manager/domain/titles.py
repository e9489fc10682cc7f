"""The display titles of certificates on pages and in messages, and the URLs of UI pages."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlencode

from acme_manager.domain.certificate import Certificate, CertificateId, is_own
from acme_manager.domain.names import unicode_name


def title_of(one: Certificate | CertificateId) -> str:
    """Return a certificate's title on pages."""
    return with_blanks(_titles(one)[0])


def subtitle_of(one: Certificate) -> str:
    """Return the name or domain that the title omits, and the domain's ASCII form if it differs. May be empty."""
    title, subtitle = _titles(one)
    parts = ("" if subtitle == title else subtitle, "" if one.domain in {title, subtitle} else one.domain)
    return " · ".join(with_blanks(text) for text in parts if text)


def _titles(one: Certificate | CertificateId) -> tuple[str, str]:
    """Return a certificate's name and domain. The domain comes first if this server has generated the name."""
    domain = unicode_name(one.domain)
    if isinstance(one, Certificate) and domain and (one.acme_account or is_own(one)):
        return domain, one.name
    return (one.name, domain) if one.name else (domain, "")


def with_blanks(name: str) -> str:
    """Return a name with its whitespace made visible, if that would otherwise go unnoticed: `eve␣`."""
    return (
        name
        if " ".join(name.split()) == name
        else "".join("␣" if character.isspace() else character for character in name)
    )


def address(page: str, **query: Any) -> str:
    """Return a page's URL, without empty parameters. All pages are in one folder, so no link needs a path."""
    values_by_name = ((name, value if isinstance(value, list | tuple) else [value]) for name, value in query.items())
    parameters = [(name, value) for name, values in values_by_name for value in values if value not in {"", None}]
    return f"{page}?{urlencode(parameters)}" if parameters else page


def of_certificate(one: Certificate | CertificateId, page: str = "certificate", **query: Any) -> str:
    """Return the URL of a certificate's page, or of another page about that certificate."""
    return address(page, **identity(one), **query)


def identity(one: Certificate | CertificateId) -> dict[str, str]:
    """Return the parameters that specify a certificate, in URLs and forms."""
    return {"owner": one.owner} | ({"name": one.name} if one.name else {"issuer": one.issuer, "domain": one.domain})
