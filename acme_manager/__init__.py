"""ACME Manager: issues, renews, deploys and verifies TLS certificates from any ACME CA or its own private CA."""

__version__ = "0.7.0+dev"
__revision__ = ""  # scripts/release sets both
