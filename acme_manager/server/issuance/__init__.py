"""Obtains certificates from CAs (RFC 8555, RFC 8738, RFC 9773), with messages from the acme and josepy libraries.

An issuer performs single steps of an order, so that any process can resume where another has stopped. It manages the
account, adapts its request rate to the CA, and reports the CA's errors.

Public modules: `issuer` implements the port for a configured ACME CA, `vault_pki` for a role of a Vault PKI engine,
`client` queries a CA that is not configured yet, and `account_store` persists accounts; also `crl` and `metrics`. Start
with `issuer.py`, then read `steps.py` for the steps of an order.
"""
