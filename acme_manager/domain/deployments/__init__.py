"""The places that have a copy of a certificate, and the rules for copies that nobody observes."""
