"""Certificates: their records, requests, names, keys and chains."""
