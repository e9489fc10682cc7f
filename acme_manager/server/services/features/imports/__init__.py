"""Imported certificates: uploaded files, CSRs for the next purchase, and the switch to automatic renewal.

An imported certificate is an ordinary record of the built-in issuer `imported`. Start with importer.py.
"""
