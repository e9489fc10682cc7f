"""Derives the list of places where a certificate is deployed."""
