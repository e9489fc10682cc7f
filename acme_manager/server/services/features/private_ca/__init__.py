"""Revocations, CRLs and roots of private CAs: the built-in CA, and PKI engines in the operator's Vault or OpenBao.

A revoked certificate stays revoked. `revoker` returns only when the published CRL lists the certificate, and `recovery`
revokes again what a restore has lost. `publication` reads what hosts get. `engine_ca` joins these parts for one engine,
and `administration` has the use cases of the API and the UI. `signing_ca` and `revalidation` check that clients accept
new and current certificates.
"""
