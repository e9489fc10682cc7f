"""Certificates that others have seen somewhere, whoever issued them, and what they are to us."""
