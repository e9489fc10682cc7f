"""Detects a host's web servers, and edits their configuration to serve a certificate."""
