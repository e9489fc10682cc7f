"""Fetches the certificate that a TLS server presents, also after STARTTLS, without judging the certificate."""
