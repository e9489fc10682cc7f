"""Enrolls hosts, and finds the tokens and certificates that each host has."""
