"""The actions of `/api/v1/certificate` that order or edit a certificate: request, update and renew.

Each action validates the request synchronously, which yields the work to do (jobs.Work) or raises an error, and then
runs that work. Each slow action has a `begin_…` counterpart, which validates in the same way and returns as soon as the
work has started; `get_attempts` then shows its progress and result. Deletion, revocation and restoring are in
deletion.py.
"""

from __future__ import annotations

from acme_manager.server.services.certificates.edits import CertificateEdits
from acme_manager.server.services.certificates.renewal_requests import RenewalRequests


class CertificateService(CertificateEdits, RenewalRequests):
    """Requests, updates and renews certificates for callers. The HTTP server has checked their scopes.

    Each action has its own module: new_certificates.py, edits.py, metadata.py and renewal_requests.py. All of them run
    their jobs with order_jobs.py.
    """
