"""Delivers certificates to destinations, which are devices and services without an agent, and verifies the result.

A program performs each delivery (`program.py`). Start with `delivery.py`. docs/reference/plugin-protocol.md describes
the programs' protocol.
"""
