"""Where the server publishes CRLs: the CRL distribution points that certificates of the private CA name."""

from __future__ import annotations

from cryptography import x509

CRL_PATH = "/crl/"


def build_crl_url(base_url: str, authority: x509.Certificate) -> str:
    """Return the URL of a CA's CRL.

    The URL names the CA's key, so it stays right when the intermediate is rotated, the issuer is renamed, or the CA is
    restored into a new engine.
    """
    key_id = authority.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    return f"{base_url}{CRL_PATH}{key_id.digest.hex()}.crl"


def build_crl_distribution_points(base_url: str, authority: x509.Certificate) -> x509.CRLDistributionPoints:
    """Return the extension for a certificate that `authority` signs."""
    url = x509.UniformResourceIdentifier(build_crl_url(base_url, authority))
    return x509.CRLDistributionPoints([x509.DistributionPoint([url], None, None, None)])
