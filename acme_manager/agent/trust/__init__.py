"""The roots and CRLs of private CAs on this host, and the refusal of expired certificates and CRLs."""
