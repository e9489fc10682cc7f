"""Certificate discovery: certificates found on hosts and networks, from any issuer, and whether they are managed."""
