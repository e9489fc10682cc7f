"""The server half of ACME (RFC 8555): any ACME client orders here, and gets what our own CAs issue.

A client can do what the token allows that it has registered with, and loses that with the token. It can reach any node,
and an order goes on when the leader changes. What is known to be refused by a CA is refused here.

The doors: `server` makes the server and its listener, `clients` has the accounts and orders, `api` has
the routes and what pages show of clients.

Begin with `routes.py`, where each request of a client has a function.
"""
