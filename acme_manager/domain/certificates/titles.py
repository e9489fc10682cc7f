"""The display titles of certificates on pages and in messages, and the URLs of UI pages."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlencode

from acme_manager.domain.certificates.certificate import Certificate, CertificateId, is_server_certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.names import domain_to_unicode

FLASH_PARAMETER = "said"  # the query parameter with the key of a flash message


def format_certificate_title(certificate: Certificate | CertificateId) -> str:
    """Return a certificate's title on pages."""
    return reveal_hidden_whitespace(_choose_title_and_subtitle(certificate)[0])


def format_certificate_subtitle(certificate: Certificate) -> str:
    """Return the name or domain that the title omits, and the domain's ASCII form if it differs. May be empty."""
    title, subtitle = _choose_title_and_subtitle(certificate)
    parts = (
        "" if subtitle == title else subtitle,
        "" if certificate.domain in {title, subtitle} else certificate.domain,
    )
    return " · ".join(reveal_hidden_whitespace(text) for text in parts if text)


def _choose_title_and_subtitle(certificate: Certificate | CertificateId) -> tuple[str, str]:
    """Return a certificate's name and domain. The domain comes first if this server has generated the name."""
    domain = domain_to_unicode(certificate.domain)
    if (
        isinstance(certificate, Certificate)
        and domain
        and (certificate.renewer is Renewer.CLIENT or is_server_certificate(certificate))
    ):
        return domain, certificate.name
    return (certificate.name, domain) if certificate.name else (domain, "")


def reveal_hidden_whitespace(name: str) -> str:
    """Return a name with its whitespace made visible, if that would otherwise go unnoticed: `eve␣`."""
    return (
        name
        if " ".join(name.split()) == name
        else "".join("␣" if character.isspace() else character for character in name)
    )


def build_host_page_url(owner: str, name: str) -> str:
    """Return the URL of a host's page."""
    return build_page_url("host", owner=owner, host=name)


def build_page_url(page: str, **query: Any) -> str:
    """Return a page's URL, without empty parameters. All pages are in one folder, so no link needs a path.

    `flash=` is the key of the message that the page shows as the result of an action. It becomes the last parameter.
    """
    if "flash" in query:
        query[FLASH_PARAMETER] = query.pop("flash")
    values_by_name = ((name, value if isinstance(value, list | tuple) else [value]) for name, value in query.items())
    parameters = [(name, value) for name, values in values_by_name for value in values if value not in {"", None}]
    return f"{page}?{urlencode(parameters)}" if parameters else page


def build_certificate_page_url(
    certificate: Certificate | CertificateId, page: str = "certificate", **query: Any
) -> str:
    """Return the URL of a certificate's page, or of another page about that certificate."""
    return build_page_url(page, **build_certificate_query_params(certificate), **query)


def build_certificate_query_params(certificate: Certificate | CertificateId) -> dict[str, str]:
    """Return the parameters that specify a certificate, in URLs and forms."""
    return {"owner": certificate.owner} | (
        {"name": certificate.name} if certificate.name else {"issuer": certificate.issuer, "domain": certificate.domain}
    )
