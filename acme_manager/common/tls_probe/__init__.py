"""Fetches the certificate that a TLS server presents, also after STARTTLS, and judges the certificate."""
