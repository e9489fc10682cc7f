"""The ACME server (RFC 8555): any ACME client can order here, and gets a certificate from a configured issuer.

A client has the permissions of the token that it registered with, and loses them with that token. It can use any node,
and its order continues when the leader changes. Orders that a CA is known to reject are rejected here.

Public modules: `server` creates the server and its listener, `clients` has the accounts and orders, and `api` has the
routes and the client data that the web UI shows.

Start with `routes.py`, which has a function for each request of a client.
"""
