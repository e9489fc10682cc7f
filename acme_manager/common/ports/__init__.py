"""The contracts between ACME Manager and the outside world (ports).

Each port has a production adapter, and a fake in tests/fakes. One suite in tests/contracts runs against both. Adapters
translate foreign exceptions into the errors of errors.py.
"""
