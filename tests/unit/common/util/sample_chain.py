"""A sample certificate chain."""

from __future__ import annotations

import trustme
from cryptography import x509

ROOT_CA = trustme.CA()
ISSUED = ROOT_CA.create_child_ca().issue_cert("www.example.test")
ROOT = x509.load_pem_x509_certificate(ROOT_CA.cert_pem.bytes())
LEAF, INTERMEDIATE = (x509.load_pem_x509_certificate(pem.bytes()) for pem in ISSUED.cert_chain_pems)
