"""The contracts between ACME Manager and the outside world (ports).

Each port has an adapter for the real thing, and one for tests in tests/fakes; one suite in tests/contracts runs against
both. Adapters translate foreign exceptions into those of errors.py.
"""
